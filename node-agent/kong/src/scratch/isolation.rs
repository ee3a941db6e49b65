//! Rewrites the node's nginx configuration for a scratch Kong.
//!
//! Plugins may need the dictionaries and variables of a custom template or an included file. But
//! these also name ports, logs and caches of the running Kong, which a second one must not touch.
//! So [`isolate`] inlines all includes, and rewrites or deletes each such directive.
//!
//! Call this module with the rights of Kong's user, who could otherwise include a file of root.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use kctl_conf_editor::dialect::Dialect;
use kctl_host::rights::Rights;

use super::listeners::Entrance;
use crate::conf::nginx_conf::includes::{MAX_DEPTH, expand_glob};
use crate::conf::nginx_conf::{self, Directive};
use crate::conf::rendered::{self, MAIN};

/// Endings of the directives whose first argument is a file that nginx reads.
const FILE_DIRECTIVES: [&str; 7] = [
    "include",
    "load_module",
    "_file",
    "_certificate",
    "_key",
    "_dhparam",
    "_crl",
];
/// Directives that a modern Kong needs to run without a database.
const LMDB_DIRECTIVES: [(&str, &str); 2] = [
    ("lmdb_environment_path", "dbless.lmdb"),
    ("lmdb_map_size", "128m"),
];

/// The user's own files in `prefix` that its nginx configuration names by a relative path. The
/// scratch prefix needs them too, because nginx resolves such a path from its own prefix.
pub fn find_user_files(prefix: &Path) -> Vec<PathBuf> {
    let mut user_files = Vec::new();
    // Each file with its depth of includes, beginning with nginx.conf.
    let mut to_visit = vec![(prefix.join(MAIN), 0)];
    let mut visited = BTreeSet::new();
    while let Some((file, depth)) = to_visit.pop() {
        if !visited.insert(file.clone()) {
            continue;
        }
        for directive in nginx_conf::parse(&read(&file)) {
            let name = directive.name.as_str();
            let path = directive.first();
            if !FILE_DIRECTIVES.iter().any(|ending| name.ends_with(ending)) {
                continue;
            }

            let files = expand_glob(&prefix.join(path));
            if stays_inside_prefix(path) && !rendered::is_rendered_by_kong(path) {
                let relative = files.iter().flat_map(|file| file.strip_prefix(prefix));
                user_files.extend(relative.map(Path::to_owned));
            }
            if name == "include" && depth < MAX_DEPTH {
                to_visit.extend(files.into_iter().map(|file| (file, depth + 1)));
            }
        }
    }
    user_files
}

/// Whether `path` is relative and has no `..`.
fn stays_inside_prefix(path: &str) -> bool {
    Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy_owned(Rights::own().read(path).unwrap_or_default())
}

/// Rewrites the configuration that is rendered in the prefix `scratch` as one text that writes only
/// there. It listens on `entrance`, the agent's way into this Kong, and otherwise only on unix
/// sockets in that prefix.
pub fn isolate(scratch: &Path, entrance: &Entrance, dialect: &Dialect) -> String {
    let mut isolation = Isolation {
        scratch,
        entrance,
        allocated_paths: 0,
        open_files: Vec::new(),
    };
    let text = isolation.rewrite_file(&scratch.join(MAIN));
    add_dbless_directives(text, &read(&scratch.join("nginx-kong.conf")), dialect)
}

/// Adds the directives that a Kong without a database needs, which a custom template may lack.
/// `default_http` is the text that Kong's own template gives for the `http` block.
fn add_dbless_directives(mut text: String, default_http: &str, dialect: &Dialect) -> String {
    let directives = nginx_conf::parse(&text);

    if let Some(http) = directives.iter().find(|directive| directive.name == "http") {
        let missing_dicts: String = nginx_conf::parse(default_http)
            .into_iter()
            .filter(|directive| directive.name == "lua_shared_dict")
            .filter(|dict| dict.first().starts_with("kong_"))
            .filter(|dict| !has_shared_dict(&directives, dict.first()))
            .map(|dict| &default_http[dict.span])
            .collect();
        // The span of a block ends after its opening brace.
        text.insert_str(http.span.end, &missing_dicts);
    }

    if dialect.is_3_or_later() {
        for (name, value) in LMDB_DIRECTIVES {
            if directives.iter().all(|directive| directive.name != name) {
                text.push_str(&format!("{name} {value};\n"));
            }
        }
    }
    text
}

fn has_shared_dict(directives: &[Directive], name: &str) -> bool {
    directives.iter().any(|directive| {
        directive.name == "lua_shared_dict"
            && directive.first() == name
            && directive.context == ["http"]
    })
}

/// Whether [`isolate`] is needed for the setting `nginx_<block>_<directive> = value`: it could make
/// a scratch Kong use a port, file or peer of the running one, or it limits requests.
pub fn is_needed_for_setting(key: &str, value: &str) -> bool {
    let Some((_block, name)) = key
        .strip_prefix("nginx_")
        .and_then(|rest| rest.split_once('_'))
    else {
        return false;
    };
    // A value can add further directives, as in `a 1m; access_log /log`.
    nginx_conf::parse(&format!("{name} {value};"))
        .iter()
        .any(|directive| names_external_resource(&directive.name) || is_limit(&directive.name))
}

/// All requests of a rehearsal come from one address, and would soon exceed such a limit.
fn is_limit(directive: &str) -> bool {
    matches!(directive, "limit_req" | "limit_conn" | "limit_rate")
}

/// Whether a directive can make nginx use a port, file or program outside its prefix, even if no
/// request arrives. Modules add their own directives, so this also guesses from parts of the name.
fn names_external_resource(directive: &str) -> bool {
    let is_known = matches!(
        directive,
        "include" | "server" | "pid" | "lock_file" | "master_process" | "lmdb_environment_path"
    );
    let ends_with_resource = matches!(
        directive.rsplit('_').next(),
        Some("listen" | "log" | "dump" | "cmd" | "command" | "exec" | "socket" | "url")
    );
    is_known || names_directory(directive) || ends_with_resource || directive.starts_with("exec_")
}

fn names_directory(directive: &str) -> bool {
    directive.ends_with("_cache_path") || directive.ends_with("_temp_path")
}

/// What to do with one directive.
enum Rewrite {
    Keep,
    Delete,
    Replace(String),
}

/// The state of one run of [`isolate`].
struct Isolation<'a> {
    scratch: &'a Path,
    entrance: &'a Entrance,
    /// Number of sockets and directories that were moved into the scratch prefix.
    allocated_paths: usize,
    /// The current file and the files that include it.
    open_files: Vec<PathBuf>,
}

impl Isolation<'_> {
    /// The file's text with its includes inlined and its directives rewritten.
    fn rewrite_file(&mut self, path: &Path) -> String {
        let is_cycle = self.open_files.iter().any(|open| open == path);
        if is_cycle || self.open_files.len() > MAX_DEPTH {
            return String::new();
        }
        let mut text = read(path);
        self.open_files.push(path.to_owned());
        // Go backwards, so that a replacement does not move the spans that are still to do.
        for directive in nginx_conf::parse(&text).into_iter().rev() {
            let is_block = text[directive.span.clone()].ends_with('{');
            match self.rewrite_directive(&directive, is_block) {
                Rewrite::Keep => {}
                Rewrite::Delete => text.replace_range(directive.span, ""),
                Rewrite::Replace(new_text) => text.replace_range(directive.span, &new_text),
            }
        }
        self.open_files.pop();
        text + "\n"
    }

    /// Decides how `directive` must change, so that it touches nothing of the running Kong.
    fn rewrite_directive(&mut self, directive: &Directive, is_block: bool) -> Rewrite {
        let name = directive.name.as_str();
        let set_value = |value: &str| Rewrite::Replace(format!("{name} {value};"));
        match name {
            "include" => Rewrite::Replace(self.inline_include(directive.first())),
            // A server whose `listen` is deleted would open port 80, so each gets a unix socket.
            "server" if directive.args.is_empty() => {
                Rewrite::Replace(format!("server {{ listen unix:{};", self.allocate_path()))
            }
            // With arguments, it is a member of an `upstream`.
            "server" => Rewrite::Keep,
            "listen" => self.rewrite_listen(directive),
            "pid" => set_value("pids/nginx.pid"),
            "daemon" | "master_process" => set_value("on"),
            "worker_processes" => set_value("1"),
            "error_log" => set_value("logs/error.log notice"),
            "access_log" => set_value("off"),
            "lmdb_environment_path" => set_value("dbless.lmdb"),
            _ if is_limit(name) => Rewrite::Delete,
            _ if names_directory(name) => self.move_directory(directive),
            // Deleting the head of a block would leave its closing brace behind.
            _ if is_block => Rewrite::Keep,
            // The name alone is a guess: `lua_capture_error_log 1m` names no file, and stays.
            _ if names_external_resource(name) && has_path_or_address(directive) => Rewrite::Delete,
            _ => Rewrite::Keep,
        }
    }

    /// Points a directive such as `proxy_cache_path DIRECTORY OPTION…` into the scratch prefix.
    fn move_directory(&mut self, directive: &Directive) -> Rewrite {
        let path = self.allocate_path();
        let Some((_node_path, options)) = directive.args.split_first() else {
            return Rewrite::Keep;
        };
        Rewrite::Replace(format!("{} {path} {};", directive.name, options.join(" ")))
    }

    /// The rewritten text of all files that `include PATTERN` names.
    fn inline_include(&mut self, pattern: &str) -> String {
        let pattern = self
            .find_scratch_copy(pattern)
            .unwrap_or_else(|| self.scratch.join(pattern));
        expand_glob(&pattern)
            .iter()
            .map(|file| self.rewrite_file(file))
            .collect()
    }

    /// A template may include a file that Kong renders by its path in the real prefix, such as
    /// `/usr/local/kong/nginx-kong.conf`. Returns the file of that name in the scratch prefix.
    fn find_scratch_copy(&self, path: &str) -> Option<PathBuf> {
        let name = path.rsplit('/').next()?;
        let copy = self.scratch.join(name);
        (rendered::is_rendered_by_kong(name) && copy.is_file()).then_some(copy)
    }

    /// Guards the scratch Kong's HTTP listeners with the secret, and deletes those of the node.
    fn rewrite_listen(&self, directive: &Directive) -> Rewrite {
        let address = directive.first();
        let is_own_socket =
            Path::new(address.trim_start_matches("unix:")).starts_with(self.scratch);
        match self.entrance {
            Entrance::Ports(listeners, secret) if listeners.is_http(address) => {
                let args = directive.args.join(" ");
                Rewrite::Replace(format!("listen {args}; {}", secret.directive()))
            }
            // The stream listener has no headers for a secret, but it has no routes either.
            Entrance::Ports(listeners, _) if address == listeners.stream => Rewrite::Keep,
            // The scratch Kong's other listeners: sockets in its prefix, and the entrance itself.
            _ if is_own_socket || address == self.entrance.address() => Rewrite::Keep,
            _ => Rewrite::Delete,
        }
    }

    /// A new path in the scratch prefix, for a socket or a directory.
    fn allocate_path(&mut self) -> String {
        self.allocated_paths += 1;
        format!("{}/moved{}", self.scratch.display(), self.allocated_paths)
    }
}

fn has_path_or_address(directive: &Directive) -> bool {
    directive
        .args
        .iter()
        .any(|arg| arg.contains(['/', ':', '.']))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::admin_api::secret::Secret;
    use crate::scratch::listeners::Listeners;

    #[test]
    fn ports_logs_and_caches_of_the_running_kong_are_left_alone() {
        let prefix = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(prefix.path().join(name), text).unwrap();
        fs::create_dir(prefix.path().join("conf.d")).unwrap();
        // `/real` and the port 9000 are the running Kong's. The port 7 is the scratch Admin API's.
        write(
            MAIN,
            "pid /real/pid; daemon off; http { include /real/nginx-kong.conf; \
             include conf.d/*.conf; }",
        );
        write("nginx-kong.conf", "server { listen 127.0.0.1:7; }");
        write(
            "conf.d/mine.conf",
            "lua_shared_dict mine 1m; lua_capture_error_log 1m; \
             proxy_cache_path /real/cache keys_zone=z:1m;\nvhost_traffic_status_dump /real/dump; \
             server { listen 9000 reuseport; access_log /real/log; } # end",
        );

        let secret = Secret::generate();
        let text = isolate(
            prefix.path(),
            &Entrance::Ports(Listeners::on_ports([7, 8, 9, 10]), secret.clone()),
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
        assert_eq!(
            find_user_files(prefix.path()),
            [Path::new("conf.d/mine.conf")]
        );
    }

    #[test]
    fn a_template_for_a_database_gets_what_kong_needs_without_one() {
        let default_http = "lua_shared_dict kong_locks 8m; lua_shared_dict kong_db_cache_2 1m; \
            lua_shared_dict mine 1m;";
        let text = add_dbless_directives(
            "http { lua_shared_dict kong_locks 1m; }\n".into(),
            default_http,
            &Dialect::default(),
        );
        assert_eq!(
            text,
            "http {lua_shared_dict kong_db_cache_2 1m; lua_shared_dict kong_locks 1m; }\n\
             lmdb_environment_path dbless.lmdb;\nlmdb_map_size 128m;\n"
        );
        assert_eq!(
            add_dbless_directives(text.clone(), default_http, &Dialect::default()),
            text
        );
    }

    #[test]
    fn settings_for_nginx_are_isolated_like_a_template() {
        assert!(is_needed_for_setting(
            "nginx_http_proxy_cache_path",
            "/cache keys_zone=z:1m"
        ));
        assert!(is_needed_for_setting("nginx_admin_listen", "9001"));
        assert!(is_needed_for_setting(
            "nginx_http_lua_shared_dict",
            "a 1m; access_log /log"
        ));
        assert!(!is_needed_for_setting("nginx_http_lua_shared_dict", "a 1m"));
        assert!(!is_needed_for_setting("nginx_user", "kong"));
    }
}
