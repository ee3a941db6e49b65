//! Settings of kong.conf that Kong passes on to nginx, `nginx_<block>_<directive> = value`. A
//! plugin may need them in addition to its files, for example for a shared dictionary.
//!
//! Kong writes `<directive> <value>;` into the block for each. A key counts once in kong.conf, so
//! several directives of one name are written as one value, `a 1m; lua_shared_dict b 1m`, which
//! nginx reads as two (see Kong's `conf_loader/parse.lua` and `templates/nginx_kong.lua`). In kctl,
//! each directive is an [`NginxSetting`] of its own.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codes::Code;
use crate::fault::Fault;
use crate::text::normalize_spaces;

/// Longest key and value, in bytes; no real line of kong.conf is longer.
const MAX_TEXT: usize = 200;
/// How many settings one plugin may ask for.
pub const MAX_SETTINGS: usize = 32;

/// Blocks that Kong injects directives into (3.9; older versions know fewer and ignore the others).
const BLOCKS: [&str; 11] = [
    "main",
    "events",
    "http",
    "proxy",
    "upstream",
    "admin",
    "status",
    "location",
    "stream",
    "sproxy",
    "supstream",
];
/// Directives that only the node's owner may set in the blocks `main`, `http` and `stream`, because
/// they decide how and as which user Kong runs.
const RESERVED_DIRECTIVES: [&str; 6] = [
    "daemon",
    "pid",
    "user",
    "worker_processes",
    "load_module",
    "include",
];
/// Directives that may occur several times, distinguished by their first word.
const REPEATABLE_DIRECTIVES: [&str; 9] = [
    "lua_shared_dict",
    "env",
    "add_header",
    "proxy_set_header",
    "proxy_hide_header",
    "set_real_ip_from",
    "limit_req_zone",
    "limit_conn_zone",
    "log_format",
];

/// One directive for nginx.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NginxSetting {
    /// `nginx_http_lua_shared_dict`.
    pub key: String,
    /// `my_cache 10m`: single blanks, nothing before or after.
    pub value: String,
}

impl NginxSetting {
    /// From `nginx_http_lua_shared_dict=my_cache 10m`.
    ///
    /// # Errors
    /// `NGINX_INVALID`.
    pub fn parse(text: &str) -> Result<Self, Fault> {
        match text.split_once('=') {
            Some((key, value)) => Self::new(key.trim(), value),
            None => Err(invalid(format!(
                "{text:?} is not nginx_<block>_<directive>=<value>"
            ))),
        }
    }

    /// # Errors
    /// `NGINX_INVALID` if Kong does not inject this directive, or if the value holds several
    /// directives or would end its line.
    pub fn new(key: &str, value: &str) -> Result<Self, Fault> {
        check_key(key)?;
        let value = normalize_spaces(value);
        check_value(key, &value)?;
        Ok(Self {
            key: key.to_owned(),
            value,
        })
    }

    /// The directive as nginx knows it.
    pub fn directive(&self) -> &str {
        split_key(&self.key).map_or("", |(_block, directive)| directive)
    }

    /// Whether nginx accepts this directive several times.
    pub fn is_repeatable(&self) -> bool {
        REPEATABLE_DIRECTIVES.contains(&self.directive())
    }

    /// Whether nginx cannot have both: the same directive with different values.
    pub fn contradicts(&self, other: &Self) -> bool {
        if self.key != other.key || self.value == other.value {
            return false;
        }
        // `lua_shared_dict a 1m` can stand beside `b 1m`, but not beside `a 2m`.
        if self.is_repeatable() {
            return self.first_word() == other.first_word();
        }
        true
    }

    fn first_word(&self) -> &str {
        self.value.split(' ').next().unwrap_or_default()
    }

    /// The name of the shared dictionary that it creates.
    pub fn shared_dict(&self) -> Option<&str> {
        let name = self.first_word();
        (self.key == "nginx_http_lua_shared_dict" && !name.is_empty()).then_some(name)
    }
}

impl fmt::Display for NginxSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.key, self.value)
    }
}

fn check_key(key: &str) -> Result<(), Fault> {
    let is_key_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let is_plain = key.chars().all(is_key_char) && key.len() <= MAX_TEXT;
    let (block, directive) = split_key(key).unwrap_or_default();
    let has_both_parts = BLOCKS.contains(&block) && !directive.is_empty();
    if !is_plain || !has_both_parts {
        return Err(invalid(format!(
            "{key:?} is not nginx_<block>_<directive> with one of Kong's blocks: {}",
            BLOCKS.join(", ")
        )));
    }
    if RESERVED_DIRECTIVES.contains(&directive) && matches!(block, "main" | "http" | "stream") {
        return Err(invalid(format!(
            "only the node's owner can set {key}, not a plugin"
        )));
    }
    Ok(())
}

fn check_value(key: &str, value: &str) -> Result<(), Fault> {
    if value.is_empty() || value.len() > MAX_TEXT {
        return Err(invalid(format!(
            "the value of {key} must have 1 to {MAX_TEXT} bytes"
        )));
    }
    let is_printable = value.chars().all(|c| c.is_ascii_graphic() || c == ' ');
    let has_nginx_syntax = value.contains([';', '{', '}', '#', '\\']);
    if !is_printable || has_nginx_syntax {
        return Err(invalid(format!(
            "the value of {key} must be one directive in plain ASCII, \
             without ; {{ }} # and \\; give others separately"
        )));
    }
    Ok(())
}

/// Two settings of a list that contradict each other.
pub fn find_contradiction<'a>(
    settings: impl IntoIterator<Item = &'a NginxSetting> + Clone,
) -> Option<(&'a NginxSetting, &'a NginxSetting)> {
    settings.clone().into_iter().find_map(|one| {
        let mut others = settings.clone().into_iter();
        let other = others.find(|other| one.contradicts(other))?;
        Some((one, other))
    })
}

/// Splits a line of kong.conf into one setting for each nginx directive. Empty for keys that are
/// not for nginx.
///
/// ```text
/// nginx_http_lua_shared_dict = a 1m; gzip on
///   → nginx_http_lua_shared_dict = a 1m
///   → nginx_http_gzip = on
/// ```
pub fn split_settings(key: &str, value: &str) -> BTreeSet<NginxSetting> {
    let Some((block, _)) = split_key(key).filter(|(block, _)| BLOCKS.contains(block)) else {
        return BTreeSet::new();
    };

    let mut settings = BTreeSet::new();
    for (index, part) in value.split(';').map(normalize_spaces).enumerate() {
        if part.is_empty() {
            continue;
        }
        // The key names the first directive. Each later part begins with its own directive.
        let (key, value) = if index == 0 {
            (key.to_owned(), part)
        } else {
            let (directive, value) = part.split_once(' ').unwrap_or((part.as_str(), ""));
            (format!("nginx_{block}_{directive}"), value.to_owned())
        };
        settings.insert(NginxSetting { key, value });
    }
    settings
}

/// Splits `nginx_<block>_<directive>` into block and directive.
fn split_key(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix("nginx_")?.split_once('_')
}

fn invalid(message: String) -> Fault {
    Fault::new(Code::NGINX_INVALID, message)
        .hint("for example --nginx 'nginx_http_lua_shared_dict=my_cache 10m'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_normalizes_whitespace() {
        let dict = NginxSetting::parse("nginx_http_lua_shared_dict =  my_cache\t10m ").unwrap();
        assert_eq!(
            dict.to_string(),
            "nginx_http_lua_shared_dict = my_cache 10m"
        );
        assert_eq!(dict.directive(), "lua_shared_dict");
        assert_eq!(dict.shared_dict(), Some("my_cache"));
    }

    #[test]
    fn malformed_and_reserved_settings_are_rejected() {
        for text in [
            "nginx_http_lua_shared_dict",
            "nginx_http_lua_shared_dict=",
            "nginx_http_lua_shared_dict=a 1m; lua_shared_dict b 1m",
            "nginx_http_lua_shared_dict=a 1m # b",
            "nginx_http_lua_shared_dict=a 1m\\",
            "nginx_http_lua_shared_dict={vault://env/x}",
            "nginx_http_=x",
            "nginx_nowhere_x=y",
            "nginx_http_X=y",
            "nginx_main_user=root",
            "nginx_main_daemon=off",
            "nginx_main_load_module=/tmp/x.so",
            "plugins=bundled",
        ] {
            assert_eq!(
                NginxSetting::parse(text).unwrap_err().code,
                Code::NGINX_INVALID,
                "{text}"
            );
        }
    }

    #[test]
    fn different_values_of_one_directive_contradict() {
        let setting = |text: &str| NginxSetting::parse(text).unwrap();
        let small = setting("nginx_http_lua_shared_dict=a 1m");
        assert!(small.contradicts(&setting("nginx_http_lua_shared_dict=a 2m")));
        assert!(!small.contradicts(&setting("nginx_http_lua_shared_dict=b 2m")));
        assert!(!small.contradicts(&small));
        assert!(
            setting("nginx_http_large_client_header_buffers=4 8k")
                .contradicts(&setting("nginx_http_large_client_header_buffers=4 16k"))
        );
    }

    #[test]
    fn one_line_may_hold_several_directives() {
        let settings = split_settings(
            "nginx_http_lua_shared_dict",
            "a  1m; lua_shared_dict b 2m ; etag off;",
        );
        let texts: Vec<String> = settings.iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "nginx_http_etag = off",
                "nginx_http_lua_shared_dict = a 1m",
                "nginx_http_lua_shared_dict = b 2m"
            ]
        );
        assert!(split_settings("nginx_user", "a b").is_empty());
        assert!(split_settings("plugins", "a").is_empty());
    }
}
