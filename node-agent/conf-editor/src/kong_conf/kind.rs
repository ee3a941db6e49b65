//! Recognizes files that are mistaken for a kong.conf. Kong reads no settings from them, so an edit
//! would be useless or harmful.

use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

/// What a file is instead of a kong.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrongFileKind {
    /// Text that begins with the byte order mark of UTF-16.
    Utf16,
    /// Directives of nginx. Kong writes such files itself, from kong.conf.
    Nginx,
}

impl WrongFileKind {
    pub fn of(text: &[u8]) -> Option<Self> {
        match text {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Some(Self::Utf16),
            _ => is_nginx(text).then_some(Self::Nginx),
        }
    }

    pub fn error(self, path: &Path) -> Failure {
        let path = path.display();
        match self {
            Self::Utf16 => Failure::new(
                Code::CONF_UTF16,
                format!(
                    "{path} is UTF-16 text, and Kong reads no settings from it; save it as UTF-8"
                ),
            ),
            Self::Nginx => Failure::new(
                Code::CONF_IS_NGINX,
                format!(
                    "{path} is an nginx configuration, which Kong writes itself; \
                     name the kong.conf that Kong is started with"
                ),
            ),
        }
    }
}

/// Whether directives outnumber settings outside of blocks. A kong.conf with a stray directive is
/// still a kong.conf.
fn is_nginx(text: &[u8]) -> bool {
    let mut directives = 0;
    let mut settings = 0;
    let mut depth = 0_usize;
    for line in String::from_utf8_lossy(text).lines() {
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if depth == 0 && is_setting(line) {
            settings += 1;
            continue;
        }
        let code = line.split(" #").next().unwrap_or(line).trim_end();
        if depth == 0 && code.ends_with([';', '{', '}']) {
            directives += 1;
        }
        // `depth` counts the open blocks.
        depth = (depth + code.matches('{').count()).saturating_sub(code.matches('}').count());
    }
    directives > settings
}

/// `key = value`, also with the colon that some write instead.
fn is_setting(line: &str) -> bool {
    let rest = line.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    let has_key = rest.len() < line.len();
    // `location = /status {` is nginx's.
    has_key && rest.trim_start().starts_with(['=', ':']) && !line.starts_with("location ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_16_is_known_by_its_mark() {
        for text in [b"\xff\xfea\0", b"\xfe\xff\0a"] {
            assert_eq!(WrongFileKind::of(text), Some(WrongFileKind::Utf16));
        }
        assert_eq!(WrongFileKind::of(b"a = 1\n\0"), None);
    }

    #[test]
    fn nginx_is_told_from_settings() {
        for text in [
            "pid pids/nginx.pid;\nerror_log logs/error.log notice;\n\
             events {\n  worker_connections 1024;\n}\n",
            "lua_shared_dict audit 1m;",
            "charset UTF-8;\nserver_tokens off;\n\n\
             init_by_lua_block {\n  Kong = require 'kong'\n  a = { 1 }\n  b = 2\n}\n",
            "> if proxy_access_log_enabled then\naccess_log ${{PROXY_ACCESS_LOG}};\n> end\n\
             $(el.name) $(el.value);\n",
            "http\n{\n  include 'nginx-kong.conf';\n}\n",
            "upstream backend {\n  server 127.0.0.1:9000;\n}\n\
             location = /status {\n  return 200;\n}\n",
        ] {
            assert_eq!(
                WrongFileKind::of(text.as_bytes()),
                Some(WrongFileKind::Nginx),
                "{text}"
            );
        }
        for text in [
            "plugins = bundled;\n",
            "lua_package_path: /opt/?.lua;;\n",
            "prefix = /usr/local/kong\nplugins = bundled\nlua_shared_dict audit 1m;\n",
            "plugins = {\n  bundled,\n}\n",
            "plugins bundled,audit\nprefix /usr/local/kong\n",
            "# only comments;\n",
            "database = off\nserver {\n  listen 80;\n  server_name x;\n}\nprefix = /x\n",
        ] {
            assert_eq!(WrongFileKind::of(text.as_bytes()), None, "{text}");
        }
    }
}
