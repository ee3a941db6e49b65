//! Lets a scratch Kong use the node's own nginx configuration: a custom template, or files that kong.conf includes.
//!
//! Plugins may need its dictionaries and variables. But it also names ports, logs and caches of the running Kong, which
//! a second one must not touch.
//!
//! Kong's user can include any file, so call this module with Kong's rights.

use std::fs;
use std::path::{Component, Path, PathBuf};

use kctl_conf_editor::dialect::Dialect;

use super::secret::Secret;
use crate::gateway::conf::nginx_conf::{self, Directive};
use crate::gateway::conf::rendered::{self, MAIN};
use crate::rights::Rights;

/// Depth to which includes are followed. It also ends a cycle.
const MAX_DEPTH: usize = 8;
/// The position of the stream listener among the addresses. It has no routes, and no headers for a secret.
const STREAM: usize = 3;
const LMDB: [(&str, &str); 2] = [
    ("lmdb_environment_path", "dbless.lmdb"),
    ("lmdb_map_size", "128m"),
];

/// The owner's files in `prefix` that its nginx configuration names by a relative path. nginx looks for them in a
/// scratch prefix too.
pub fn owners_files(prefix: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![(prefix.join(MAIN), 0)];
    while let Some((file, depth)) = open.pop() {
        for directive in nginx_conf::parse(&read(&file)) {
            let name = directive.name.as_str();
            let path = directive.first();
            let reads = [
                "include",
                "load_module",
                "_file",
                "_certificate",
                "_key",
                "_dhparam",
                "_crl",
            ];
            if !reads.iter().any(|end| name.ends_with(end)) {
                continue;
            }

            let files = matching(&prefix.join(path));
            let is_inside = Path::new(path)
                .components()
                .all(|c| matches!(c, Component::Normal(_) | Component::CurDir));
            if is_inside && !rendered::is_kongs(path) {
                found.extend(
                    files
                        .iter()
                        .filter_map(|file| Some(file.strip_prefix(prefix).ok()?.to_owned())),
                );
            }
            if name == "include" && depth < MAX_DEPTH {
                open.extend(files.into_iter().map(|file| (file, depth + 1)));
            }
        }
    }
    found
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&Rights::own().read(path).unwrap_or_default()).into_owned()
}

/// The files that a path with `*` and `?` in it names, in order.
fn matching(pattern: &Path) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::new()];
    for part in pattern {
        let mask = part.as_encoded_bytes();
        if !mask.iter().any(|byte| b"*?".contains(byte)) {
            found.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let entries = found.iter().flat_map(fs::read_dir).flatten().flatten();
        let is_named = |name: &[u8]| !name.starts_with(b".") && fits(mask, name);
        found = entries
            .filter(|e| is_named(e.file_name().as_encoded_bytes()))
            .map(|e| e.path())
            .collect();
    }
    found.retain(|path| path.is_file());
    found.sort();
    found
}

fn fits(mask: &[u8], name: &[u8]) -> bool {
    match (mask, name) {
        ([b'*', rest @ ..], _) => (0..=name.len()).any(|at| fits(rest, &name[at..])),
        ([wanted, mask @ ..], [byte, name @ ..]) => {
            (wanted == byte || *wanted == b'?') && fits(mask, name)
        }
        _ => mask.is_empty() && name.is_empty(),
    }
}

/// The configuration that is rendered in the prefix `scratch`, as one text that writes only there. It listens on
/// `addresses` for callers with the secret, and on sockets in that prefix in place of all others.
pub fn isolated(
    scratch: &Path,
    addresses: &[String],
    secret: &Secret,
    dialect: &Dialect,
) -> String {
    let text = Isolation {
        scratch,
        addresses,
        secret,
        moved: 0,
    }
    .file(&scratch.join(MAIN), 0);
    completed(text, &read(&scratch.join("nginx-kong.conf")), dialect)
}

/// Adds what a Kong without a database needs, and what a template for one with a database may lack. `kongs` is the text that
/// Kong's own template gives for the `http` block.
fn completed(mut text: String, kongs: &str, dialect: &Dialect) -> String {
    let present = nginx_conf::parse(&text);

    if let Some(http) = present.iter().find(|directive| directive.name == "http") {
        let has = |name: &str| {
            present
                .iter()
                .any(|d| d.name == "lua_shared_dict" && d.first() == name && d.context == ["http"])
        };
        let own = nginx_conf::parse(kongs)
            .into_iter()
            .filter(|d| d.name == "lua_shared_dict");
        let missing = own.filter(|d| d.first().starts_with("kong_") && !has(d.first()));
        text.insert_str(
            http.span.end,
            &missing.map(|d| &kongs[d.span]).collect::<String>(),
        );
    }

    for (name, value) in LMDB.iter().filter(|_| dialect.is_modern()) {
        if present.iter().all(|directive| directive.name != *name) {
            text.push_str(&format!("{name} {value};\n"));
        }
    }
    text
}

/// Whether the setting `nginx_<block>_<directive> = value` could make a scratch Kong use a port, file or peer of the running one.
pub fn concerns(key: &str, value: &str) -> bool {
    let Some((_, name)) = key
        .strip_prefix("nginx_")
        .and_then(|rest| rest.split_once('_'))
    else {
        return false;
    };
    nginx_conf::parse(&format!("{name} {value};"))
        .iter()
        .any(|directive| reaches_out(&directive.name))
}

/// Whether a directive names, or may bring, something outside the prefix that nginx uses without a request.
fn reaches_out(directive: &str) -> bool {
    let first = directive.split('_').next();
    let last = directive.rsplit('_').next();
    matches!(
        directive,
        "include" | "server" | "pid" | "lock_file" | "master_process" | "lmdb_environment_path"
    ) || directive.ends_with("_cache_path")
        || directive.ends_with("_temp_path")
        || matches!(
            last,
            Some("listen" | "log" | "dump" | "cmd" | "command" | "exec" | "socket" | "url")
        )
        || matches!(first, Some("exec"))
}

struct Isolation<'a> {
    scratch: &'a Path,
    addresses: &'a [String],
    secret: &'a Secret,
    /// Number of sockets and directories that were moved into the scratch prefix.
    moved: usize,
}

impl Isolation<'_> {
    fn file(&mut self, path: &Path, depth: usize) -> String {
        let mut text = if depth <= MAX_DEPTH {
            read(path)
        } else {
            String::new()
        };
        for directive in nginx_conf::parse(&text).into_iter().rev() {
            let is_block = text[directive.span.clone()].ends_with('{');
            if let Some(new) = self.replacement(&directive, is_block, depth) {
                text.replace_range(directive.span, &new);
            }
        }
        text + "\n"
    }

    fn replacement(
        &mut self,
        directive: &Directive,
        is_block: bool,
        depth: usize,
    ) -> Option<String> {
        let name = directive.name.as_str();
        let first = directive.first();
        let is_port = self.addresses.iter().any(|address| address == first);
        let is_own =
            is_port || Path::new(first.trim_start_matches("unix:")).starts_with(self.scratch);
        let value = match name {
            "include" => {
                // A template may name Kong's own files by their path in the real prefix.
                let own = first
                    .rsplit('/')
                    .next()
                    .filter(|name| rendered::is_kongs(name));
                let own = own
                    .map(|name| self.scratch.join(name))
                    .filter(|path| path.is_file());
                let files = matching(&own.unwrap_or_else(|| self.scratch.join(first)));
                return Some(
                    files
                        .iter()
                        .map(|file| self.file(file, depth + 1))
                        .collect(),
                );
            }
            // Without a `listen`, nginx would open port 80. Another one does no harm.
            "server" if directive.args.is_empty() => {
                return Some(format!("server {{ listen unix:{};", self.place()));
            }
            "listen"
                if is_port
                    && self
                        .addresses
                        .get(STREAM)
                        .is_none_or(|stream| stream != first) =>
            {
                return Some(format!(
                    "listen {}; {}",
                    directive.args.join(" "),
                    self.secret.directive()
                ));
            }
            "listen" => return (!is_own).then(String::new),
            // A member of an `upstream`.
            "server" => return None,
            "pid" => "pids/nginx.pid".to_owned(),
            "daemon" | "master_process" => "on".to_owned(),
            "worker_processes" => "1".to_owned(),
            "error_log" => "logs/error.log notice".to_owned(),
            "access_log" => "off".to_owned(),
            "lmdb_environment_path" => "dbless.lmdb".to_owned(),
            _ if name.ends_with("_cache_path") || name.ends_with("_temp_path") => {
                format!("{} {}", self.place(), directive.args.get(1..)?.join(" "))
            }
            // Other modules' directives of these kinds are left out. The head of a block has to stay.
            _ => {
                let names_a_place = directive
                    .args
                    .iter()
                    .any(|arg| arg.contains(['/', ':', '.']));
                return (reaches_out(name) && names_a_place && !is_block).then(String::new);
            }
        };
        Some(format!("{name} {value};"))
    }

    fn place(&mut self) -> String {
        self.moved += 1;
        format!("{}/moved{}", self.scratch.display(), self.moved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_logs_and_caches_of_the_running_kong_are_left_alone() {
        let prefix = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(prefix.path().join(name), text).unwrap();
        fs::create_dir(prefix.path().join("conf.d")).unwrap();
        write(
            MAIN,
            "pid /real/pid; daemon off; http { include /real/nginx-kong.conf; include conf.d/*.conf; }",
        );
        write("nginx-kong.conf", "server { listen 127.0.0.1:7; }");
        write(
            "conf.d/mine.conf",
            "lua_shared_dict mine 1m; lua_capture_error_log 1m; proxy_cache_path /real/cache keys_zone=z:1m;\n\
             vhost_traffic_status_dump /real/dump; server { listen 9000 reuseport; access_log /real/log; } # end",
        );

        let secret = Secret::generate();
        let text = isolated(
            prefix.path(),
            &["127.0.0.1:7".into()],
            &secret,
            &Dialect::default(),
        );
        assert!(
            text.contains(&format!(":7; {}", secret.directive())),
            "{text}"
        );
        for gone in ["/real", "9000", "daemon off"] {
            assert!(!text.contains(gone), "{gone}: {text}");
        }
        for kept in [
            "listen 127.0.0.1:7;",
            "lua_shared_dict mine 1m;",
            "error_log 1m;",
            "keys_zone=z:1m;",
        ] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
        assert_eq!(owners_files(prefix.path()), [Path::new("conf.d/mine.conf")]);
    }

    #[test]
    fn a_template_for_a_database_gets_what_kong_needs_without_one() {
        let kongs = "lua_shared_dict kong_locks 8m; lua_shared_dict kong_db_cache_2 1m; lua_shared_dict mine 1m;";
        let text = completed(
            "http { lua_shared_dict kong_locks 1m; }\n".into(),
            kongs,
            &Dialect::default(),
        );
        assert_eq!(
            text,
            "http {lua_shared_dict kong_db_cache_2 1m; lua_shared_dict kong_locks 1m; }\n\
             lmdb_environment_path dbless.lmdb;\nlmdb_map_size 128m;\n"
        );
        assert_eq!(completed(text.clone(), kongs, &Dialect::default()), text);
    }

    #[test]
    fn settings_for_nginx_are_isolated_like_a_template() {
        assert!(concerns(
            "nginx_http_proxy_cache_path",
            "/cache keys_zone=z:1m"
        ));
        assert!(concerns("nginx_admin_listen", "9001"));
        assert!(concerns(
            "nginx_http_lua_shared_dict",
            "a 1m; access_log /log"
        ));
        assert!(!concerns("nginx_http_lua_shared_dict", "a 1m"));
        assert!(!concerns("nginx_user", "kong"));
    }
}
