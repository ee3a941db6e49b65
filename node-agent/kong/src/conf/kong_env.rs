//! Reads `.kong_env`: the settings that Kong last rendered for a prefix from file, environment and
//! command line.
//!
//! The file has kong.conf's format, in random order and without empty values. It describes what the
//! next HUP loads. Kong deletes and re-creates it with every `prepare` and `reload`. Kong 0.9 calls
//! it `kong.conf`. Older versions have none: there, the next reload loads the node's own file.

mod delays;
mod differences;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use kctl_conf_editor::dialect::{Dialect, Grammar};
use kctl_conf_editor::kong_conf::{Comments, DEFAULT_LUA_PATH, Style, servers};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::guarded;
use kctl_host::rights::Rights;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{ConfigHome, Failure, KongRole};
use sha2::{Digest as _, Sha256};

use super::file::ConfFile;
use crate::admin_api::listen::{KongListener, Server};
use crate::logs::log_file;
use crate::process::{self, supervised};
pub use delays::REBUILD_MARGIN_MS;

/// Whether kctl may change this setting. All others must stay the same over a reload.
pub(super) fn is_managed_key(key: &str) -> bool {
    ["plugins", "custom_plugins", "lua_package_path"].contains(&key) || servers::is_own_key(key)
}

/// The settings that `kong prepare` has written into a prefix.
#[derive(Clone, Debug)]
pub struct KongEnv {
    pub(super) values: BTreeMap<String, String>,
    /// The file, as the editor reads it.
    pub conf: NodeConf,
    /// The files and formats of the version of Kong that rendered it.
    pub dialect: Dialect,
    pub modified: SystemTime,
    /// User and group that own the file.
    pub owner: (u32, u32),
}

impl KongEnv {
    pub fn path(prefix: &Path, dialect: &Dialect) -> PathBuf {
        prefix.join(dialect.prepared_file.unwrap_or(".kong_env"))
    }

    /// Reads the file in `prefix`.
    ///
    /// # Errors
    /// `NOT_PREPARED` when no Kong was ever started with this prefix, or a `prepare` was killed in
    /// the middle; `PREFIX_UNREADABLE`.
    pub fn read(prefix: &Path, dialect: &Dialect) -> Result<Self, Failure> {
        Self::from_file(&Self::path(prefix, dialect), dialect)
    }

    /// Reads the file at `path`, which may be a copy.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn from_file(path: &Path, dialect: &Dialect) -> Result<Self, Failure> {
        let failed = |error: io::Error| read_failure(path, &error);
        let metadata = fs::metadata(path).map_err(failed)?;

        let grammar = grammar_of_prepared_file(dialect);
        let conf = NodeConf::parse(&guarded::read(path).map_err(failed)?, grammar)?;
        // A complete file always names its prefix.
        if conf.get("prefix").is_none() {
            return Err(not_prepared(path));
        }

        let modified = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
        let owner = (metadata.uid(), metadata.gid());
        Ok(Self {
            values: conf.to_map(),
            conf,
            dialect: dialect.clone(),
            modified,
            owner,
        })
    }

    /// The settings in the node's own file for a Kong before 0.9, under the names of later
    /// versions.
    ///
    /// # Errors
    /// `PREFIX_DIFFERS` when the file names another directory.
    pub fn from_legacy_conf(
        file: &ConfFile,
        prefix: &Path,
        dialect: Dialect,
    ) -> Result<Self, Failure> {
        let conf = &file.conf;
        let working_dir = conf
            .get("nginx_working_dir")
            .unwrap_or_else(|| "/usr/local/kong/".into());
        if !process::is_same_path(Path::new(&working_dir), prefix) {
            let message = format!(
                "the file's nginx_working_dir is {working_dir}, but the configured prefix is {}; \
                 make them equal",
                prefix.display()
            );
            return Err(Failure::new(Code::PREFIX_DIFFERS, message));
        }

        let database = conf.get("database").unwrap_or_else(|| "cassandra".into());
        let lua_path = rendered_lua_path(prefix).unwrap_or_default();
        let values = BTreeMap::from([
            ("prefix".to_owned(), working_dir),
            ("admin_listen".to_owned(), legacy_admin_address(conf)),
            ("database".to_owned(), database),
            ("lua_package_path".to_owned(), lua_path),
        ]);
        let owner = fs::metadata(prefix).map_or(file.owner, |m| (m.uid(), m.gid()));
        Ok(Self {
            values,
            conf: conf.clone(),
            dialect,
            modified: file.modified,
            owner,
        })
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }

    /// A setting that is a number of seconds.
    pub fn seconds(&self, key: &str, default: f64) -> f64 {
        self.get(key)
            .and_then(|v| v.parse().ok())
            .unwrap_or(default)
    }

    /// Names in `plugins`, as the next HUP reads them.
    pub fn plugins(&self) -> Result<Vec<String>, Failure> {
        self.conf.plugins()
    }

    pub fn lua_path(&self) -> &str {
        self.get("lua_package_path").unwrap_or(DEFAULT_LUA_PATH)
    }

    pub fn role(&self) -> KongRole {
        self.get("role")
            .map_or(KongRole::Traditional, KongRole::parse)
    }

    /// Where a server answers. A data plane has no Admin API and a control plane no proxy, whatever
    /// the settings say.
    pub fn listener(&self, server: Server) -> KongListener {
        match (server, self.role()) {
            (Server::Admin, KongRole::DataPlane) | (Server::Proxy, KongRole::ControlPlane) => {
                KongListener::Off
            }
            _ => KongListener::of(server, |key| self.get(key)),
        }
    }

    /// Where this Kong keeps its entities, such as in a database or in a declarative file.
    pub fn home(&self) -> ConfigHome {
        ConfigHome::from_settings(|key| self.get(key))
    }

    pub fn database(&self) -> &str {
        self.get("database").unwrap_or("postgres")
    }

    /// A hash that is equal for nodes that share a database; empty without one.
    pub fn datastore_hash(&self) -> String {
        if self.home() != ConfigHome::Database {
            return String::new();
        }
        let defaults = [
            ("pg_host", "127.0.0.1"),
            ("pg_port", "5432"),
            ("pg_database", "kong"),
            ("pg_schema", ""),
        ];
        let parts = defaults.map(|(key, default)| self.get(key).unwrap_or(default));
        hex::encode(Sha256::digest(parts.join("\n")))
    }

    /// A hash that is equal for all Kongs of a hybrid cluster: of the certificate that they share,
    /// or of the one that signs theirs. Empty outside a hybrid cluster, or without a certificate.
    pub fn cluster_hash(&self) -> String {
        if self.role() == KongRole::Traditional {
            return String::new();
        }
        let key = if self.get("cluster_mtls") == Some("shared") {
            "cluster_cert"
        } else {
            "cluster_ca_cert"
        };
        let Some(value) = self.get(key) else {
            return String::new();
        };
        // Either a file or the certificate itself. Only its hash leaves this function.
        let text = Rights::own()
            .read(Path::new(value))
            .unwrap_or_else(|_| value.into());
        hex::encode(Sha256::digest(text.trim_ascii()))
    }

    /// The id under which a data plane reports to its control plane. Kong 3.1 and later keep it in
    /// a file. Empty if it is unknown, or if this is no data plane.
    pub fn plane_id(&self, prefix: &Path) -> String {
        if self.role() != KongRole::DataPlane {
            return String::new();
        }
        let id = match self.get("node_id") {
            Some(id) => id.to_owned(),
            None => guarded::read_to_string(prefix.join("kong.id")).unwrap_or_default(),
        };
        id.trim().to_owned()
    }

    /// Number of workers, when it is written as a number.
    pub fn worker_processes(&self) -> Option<usize> {
        self.get("nginx_main_worker_processes")
            .or_else(|| self.get("nginx_worker_processes"))?
            .parse()
            .ok()
    }

    /// Log files of the main and the Admin API server that can be read back.
    pub fn error_logs(&self, prefix: &Path) -> Vec<PathBuf> {
        let configured = ["proxy_error_log", "admin_error_log"]
            .map(|key| self.get(key).unwrap_or("logs/error.log"));
        let mut paths: Vec<PathBuf> = Vec::new();
        for value in configured {
            // A value is a path, and perhaps a level: `logs/error.log warn`.
            let name = value.split_whitespace().next().unwrap_or_default();
            let path = match name {
                // In a container, the agent copies this stream to a file.
                "stderr" => supervised::Stream::Error.copy_path(),
                _ if name.is_empty() || name.starts_with("syslog:") => None,
                _ => log_file::locate(prefix, name),
            };
            if let Some(path) = path.filter(|path| !paths.contains(path)) {
                paths.push(path);
            }
        }
        paths
    }

    /// The first key whose value refers to an environment variable, as `{vault://env/…}`.
    pub fn secret_from_environment(&self) -> Option<&str> {
        self.values
            .iter()
            .find(|(_, value)| value.contains("{vault://env/"))
            .map(|(key, _)| key.as_str())
    }

    /// Whether a setting refers to a vault. Kong keeps the resolved values beside this file,
    /// encrypted with the file's hash.
    pub fn has_vault_references(&self) -> bool {
        self.values
            .values()
            .any(|value| value.contains("{vault://"))
    }

    /// Whether the files that the settings name, such as certificates, are as Kong found them when
    /// it prepared `prefix`.
    pub fn has_same_files(&self, prefix: &Path) -> bool {
        // Prefer Kong's own spelling of the prefix, which the paths in this file begin with.
        let prefix = self.get("prefix").map_or(prefix, Path::new);
        self.values
            .iter()
            .filter(|(key, _)| may_name_input_file(key))
            .flat_map(|(_, value)| value.split(','))
            .map(|item| Path::new(item.trim()))
            .filter(|path| path.is_absolute())
            .all(|path| self.is_unchanged_since_prepare(path, prefix))
    }

    fn is_unchanged_since_prepare(&self, path: &Path, prefix: &Path) -> bool {
        match fs::metadata(path) {
            // Only regular files count, not directories or sockets.
            Ok(file) => !file.is_file() || changed_at(&file) <= self.modified,
            // A missing file in the prefix is normal: Kong names files there that it never creates.
            Err(_) => path.starts_with(prefix),
        }
    }
}

/// Old versions have odd rules for where a comment begins in kong.conf, which can cut a value
/// short. Kong writes no comments after the values of `.kong_env`, so use the newest rule for all
/// versions: only a `#` without a backslash begins a comment.
fn grammar_of_prepared_file(dialect: &Dialect) -> Grammar {
    match dialect.grammar {
        Grammar::Conf(style) => Grammar::Conf(Style {
            comments: Comments::Unescaped,
            ..style
        }),
        Grammar::Yml(key) => Grammar::Yml(key),
    }
}

fn legacy_admin_address(conf: &NodeConf) -> String {
    if let Some(address) = conf.get("admin_api_listen") {
        return address;
    }
    let port = conf.get("admin_api_port").unwrap_or_else(|| "8001".into());
    format!("0.0.0.0:{port}")
}

fn read_failure(path: &Path, error: &io::Error) -> Failure {
    if error.kind() == io::ErrorKind::NotFound {
        return not_prepared(path);
    }
    let message = format!("{} cannot be read ({error})", path.display());
    Failure::new(Code::PREFIX_UNREADABLE, message)
}

fn not_prepared(path: &Path) -> Failure {
    let message = format!(
        "{} is missing or empty: no Kong was started with this prefix yet",
        path.display()
    );
    Failure::new(Code::NOT_PREPARED, message)
}

/// Whether a path in this setting may be one that `kong prepare` reads.
fn may_name_input_file(key: &str) -> bool {
    // The exceptions are Kong's own output, search paths, and commands.
    !["_log", "_logs", "kong_env", "lua_package_", "_cmd"]
        .iter()
        .any(|part| key.contains(part))
}

/// When the content, owner or mode of a file last changed. Unlike the time of modification, no tool
/// can set it back.
pub fn changed_at(file: &fs::Metadata) -> SystemTime {
    SystemTime::UNIX_EPOCH
        + Duration::new(
            file.ctime().unsigned_abs(),
            file.ctime_nsec().try_into().unwrap_or(0),
        )
}

/// `lua_package_path` as nginx got it: `<conf value>;<LUA_PATH of the command>;;`.
pub fn rendered_lua_path(prefix: &Path) -> Option<String> {
    let files = ["nginx-kong.conf", "nginx.conf"].map(|name| prefix.join(name));
    let text = files
        .iter()
        .find_map(|path| guarded::read_to_string(path).ok())?;
    let line = text.lines().find_map(|line| {
        line.trim()
            .strip_prefix("lua_package_path")?
            .trim()
            .strip_suffix(';')
    })?;
    Some(line.trim().trim_matches('\'').to_owned())
}

/// Returns the entries that nginx's Lua path has beyond `lua_path`, the path in Kong's settings.
/// They come from the variable `LUA_PATH` of the command that prepared `prefix`. Kong's own
/// executable may be a script that sets it.
pub fn extra_lua_path_entries(prefix: &Path, lua_path: &str) -> Vec<String> {
    let rendered = rendered_lua_path(prefix).unwrap_or_default();
    let tail = rendered.strip_prefix(lua_path).unwrap_or_default();
    tail.split(';')
        .filter(|entry| !entry.is_empty())
        .map(str::to_owned)
        .collect()
}
