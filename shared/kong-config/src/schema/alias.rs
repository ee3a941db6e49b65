//! Old names of fields, which Kong calls shorthand fields.
//!
//! For example, `redis_host` is an old name of `redis.host`. Kong translates such names with Lua
//! functions, which the Admin API leaves out of a schema. So kctl infers the new name from, in this
//! order: `deprecation.replaced_with` (since 3.9), the deprecation message, `translate_backwards`
//! (3.6 to 3.8), and for the oldest names the tables below.
//!
//! A function may also change the value, as from seconds to milliseconds. kctl knows the functions
//! of Kong's own plugins. For any other plugin, it sends the old name, and Kong translates it.

use kctl_protocol::name::is_bundled;
use serde_json::{Map, Value, json};

use super::{FieldKind, RecordSchema, SchemaField};

/// An old name of one or more fields.
#[derive(Clone, Debug, PartialEq)]
pub struct Alias {
    /// Type of the value under the old name.
    pub field: SchemaField,
    pub target: AliasTarget,
    /// kctl does not know which values the target gets.
    pub is_opaque: bool,
    /// Kong ignores a deprecated name if its target has a value. Any other old name wins.
    pub is_deprecated: bool,
}

/// Where the value of an old name belongs today.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AliasTarget {
    /// Paths below the record that has the alias.
    At(Vec<Vec<String>>),
    /// Kong accepts the name and ignores the value.
    Ignored,
    Unknown,
}

/// Ends of old names and what replaced them: `session_cookie_lifetime` is `session_rolling_timeout`
/// today. From `session` and Enterprise's `openid-connect` and `saml`; the first two from `acl` and
/// others of Kong 2.8.
const RENAMED_SUFFIXES: [(&str, &str); 13] = [
    ("whitelist", "allow"),
    ("blacklist", "deny"),
    ("cookie_lifetime", "rolling_timeout"),
    ("cookie_idletime", "idling_timeout"),
    ("cookie_discard", "stale_ttl"),
    ("cookie_samesite", "cookie_same_site"),
    ("cookie_httponly", "cookie_http_only"),
    ("cookie_persistent", "remember"),
    ("memcache_prefix", "memcached_prefix"),
    ("memcache_socket", "memcached_socket"),
    ("memcache_host", "memcached_host"),
    ("memcache_port", "memcached_port"),
    ("maxredirections", "max_redirections"),
];

/// Ends of old names that no longer have an effect.
const IGNORED_SUFFIXES: [&str; 4] = [
    "cookie_renew",
    "cookie_maxsize",
    "session_strategy",
    "session_compressor",
];

/// The plugins of Kong Enterprise that have old names.
const ENTERPRISE_PLUGINS: [&str; 8] = [
    "ai-rate-limiting-advanced",
    "graphql-proxy-cache-advanced",
    "graphql-rate-limiting-advanced",
    "openid-connect",
    "proxy-cache-advanced",
    "rate-limiting-advanced",
    "saml",
    "service-protection",
];

pub(super) fn has_known_translations(plugin: &str) -> bool {
    is_bundled(plugin) || ENTERPRISE_PLUGINS.contains(&plugin)
}

impl Alias {
    /// Parses the shorthand field `name`. `record` has the regular fields beside it.
    pub(super) fn parse(name: &str, definition: &Value, record: &RecordSchema) -> Self {
        let paths = find_new_paths(name, definition, record);
        let target = if !paths.is_empty() {
            AliasTarget::At(paths)
        } else if IGNORED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            AliasTarget::Ignored
        } else {
            AliasTarget::Unknown
        };
        Self {
            field: SchemaField::parse(definition),
            target,
            is_opaque: false,
            is_deprecated: definition.get("deprecation").is_some(),
        }
    }

    /// The paths of the fields that replaced the old name, as far as they are known.
    pub fn targets(&self) -> &[Vec<String>] {
        match &self.target {
            AliasTarget::At(paths) => paths,
            AliasTarget::Ignored | AliasTarget::Unknown => &[],
        }
    }

    /// Translates a value of the old name for the field `new` at `path`, as Kong's functions do.
    pub fn translate(&self, value: &Value, path: &[String], new: &SchemaField) -> Value {
        let new_name = path.last().map_or("", String::as_str);
        match (value, &new.kind, new_name) {
            // A list of `host:port` strings has become a list of records.
            (Value::Array(list), FieldKind::Array(element), _) => match &element.kind {
                FieldKind::Record(record) => list
                    .iter()
                    .map(|value| split_address(value, record))
                    .collect(),
                _ => value.clone(),
            },
            // The session plugins translate these values specially.
            (Value::Null, _, "idling_timeout") => json!(0),
            (Value::String(text), _, "authorization_cookie_same_site") if text == "off" => {
                json!("Default")
            }
            (Value::String(text), _, name)
                if text == "off" && name.ends_with("cookie_same_site") =>
            {
                json!("Lax")
            }
            _ => value.clone(),
        }
    }
}

/// The fields that replaced the old `name`, according to the first source that names any.
fn find_new_paths(name: &str, definition: &Value, record: &RecordSchema) -> Vec<Vec<String>> {
    let deprecation = &definition["deprecation"];
    let replacements = deprecation["replaced_with"]
        .as_array()
        .into_iter()
        .flatten();
    let mut paths: Vec<_> = replacements
        .filter_map(|new| parse_path(new.get("path")))
        .collect();
    if paths.is_empty()
        && let Some(message) = deprecation["message"].as_str()
    {
        paths = find_paths_in_message(message, record);
    }
    if paths.is_empty() {
        paths.extend(parse_path(definition.get("translate_backwards")));
    }
    if paths.is_empty() {
        paths.extend(look_up_rename(name).filter(|path| record.field_at(path).is_some()));
    }
    paths
}

/// `"host:port"` as a record. Enterprise's `redis.sentinel_addresses` and `redis.cluster_addresses`
/// became lists of records; one names the first field `host`, the other `ip`.
fn split_address(value: &Value, record: &RecordSchema) -> Value {
    let Some((host, port)) = value.as_str().and_then(|text| text.rsplit_once(':')) else {
        return value.clone();
    };
    let host_field = ["host", "ip"]
        .into_iter()
        .find(|name| record.fields.contains_key(*name));
    let Some(host_field) = host_field else {
        return value.clone();
    };

    let port = match port.parse::<u16>() {
        Ok(number) => json!(number),
        Err(_) => json!(port),
    };
    Value::Object(Map::from_iter([
        (host_field.to_owned(), json!(host)),
        ("port".to_owned(), port),
    ]))
}

fn parse_path(value: Option<&Value>) -> Option<Vec<String>> {
    let path = value?
        .as_array()?
        .iter()
        .map(|part| part.as_str().map(str::to_owned));
    path.collect::<Option<Vec<_>>>()
        .filter(|path| !path.is_empty())
}

/// The fields of `record` that a message like "config.endpoint is deprecated, please use
/// config.traces_endpoint instead" recommends.
fn find_paths_in_message(message: &str, record: &RecordSchema) -> Vec<Vec<String>> {
    let Some((_, advice)) = message.split_once(" use ") else {
        return Vec::new();
    };
    let words = advice.split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '.' | '-'));
    words
        .filter_map(|word| find_field_path(word, record))
        .collect()
}

/// Finds the field of `record` that a word such as `config.redis.host` names. The record may be
/// nested in `config`, so this tries `config.redis.host`, then `redis.host`, then `host`.
fn find_field_path(word: &str, record: &RecordSchema) -> Option<Vec<String>> {
    let path: Vec<String> = word
        .trim_matches('.')
        .split('.')
        .map(str::to_owned)
        .collect();
    let mut endings = (0..path.len()).map(|start| &path[start..]);
    let ending = endings.find(|ending| record.field_at(ending).is_some())?;
    Some(ending.to_vec())
}

fn look_up_rename(name: &str) -> Option<Vec<String>> {
    RENAMED_SUFFIXES.iter().find_map(|(old, new)| {
        let prefix = name.strip_suffix(old)?;
        Some(vec![format!("{prefix}{new}")])
    })
}
