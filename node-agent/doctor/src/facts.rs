//! What the doctor has observed on a node: the input of [`super::diagnose`].
//!
//! Kong's settings appear in three forms. [`ConfFacts`] is kong.conf as written. [`PreparedConf`] is
//! what the last `kong prepare` has rendered into the prefix, which the next reload loads. [`ApiFacts`]
//! has what the running Kong reports.

mod advice;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_conf_editor::dialect::Dialect;
use kctl_conf_editor::kong_conf::KongConf;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::admin_api::{AdminRoot, KongReadiness};
use kctl_kong::logs::access_log::{ChosenLog, NoLog};
use kctl_kong::process::plugin_servers::Outage;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::{Crash, UncaughtError};

use super::lines::SettingLine;

/// Where a person sets the node's plugins and its Lua path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConfSource {
    #[default]
    File,
    /// A file, but variables override its plugins or its Lua path.
    Both,
    /// `KONG_…` variables, as in a container.
    Environment,
}

/// A field of type `Option<Result<…>>` is `None` if an earlier failure prevented its check.
#[derive(Clone, Debug, Default)]
pub struct DoctorFacts {
    pub conf_path: PathBuf,
    pub conf_source: ConfSource,
    pub prefix: PathBuf,
    /// The folder that Kong runs in, or would be started in. Relative entries of its Lua path start
    /// there.
    pub working_dir: PathBuf,
    /// The files and formats of this version of Kong, or of the newest one if the version is
    /// unknown.
    pub dialect: Dialect,
    /// The answer of `kong version`.
    pub version: Option<Result<String, Failure>>,
    pub conf: Option<Result<ConfFacts, Failure>>,
    /// What `kong prepare` makes of the file in an empty environment.
    pub rendered: Option<Result<RenderedKeys, Failure>>,
    /// `.kong_env`: what the next reload loads.
    pub prepared: Option<Result<PreparedConf, Failure>>,
    /// `KONG_…` variables of the processes and the unit that may have started Kong.
    pub environment: BTreeMap<String, String>,
    pub processes: Processes,
    pub api: ApiFacts,
    pub log: LogMessages,
    /// `None` unless Kong runs and has `nginx_*` settings.
    pub access_log: Option<AccessLog>,
    /// Why this machine cannot seal a rehearsal.
    pub seal_failure: Option<Failure>,
    /// By plugin.
    pub lua_errors: BTreeMap<String, RecentLuaErrors>,
    /// Workers that ended abnormally in the last minute.
    pub crashes: Vec<Crash>,
    /// The files of every plugin that is listed or in use, and neither bundled with Kong nor
    /// run by a plugin server.
    pub plugins: BTreeMap<String, PluginFiles>,
    pub servers: PluginServers,
    /// Bundled plugins with another copy on the user's own Lua path.
    pub shadowed_bundled_plugins: BTreeMap<String, PathBuf>,
    /// The errors of a scratch Kong: a second Kong that the doctor starts in a temporary prefix,
    /// with the plugins of kong.conf.
    ///
    /// - `None`: the test has no result.
    /// - Empty: all plugins load, or kong.conf has no readable names to test.
    pub load_failures: Option<Vec<LoadFailure>>,
    /// Why that test did not run, or ran only in part.
    pub untested_reason: Option<Failure>,
    pub database: DatabaseFacts,
    /// Kong's error about the file with the declarative configuration.
    pub declarative_error: Option<Failure>,
    /// Set if the disk of the prefix has little or no room.
    pub disk_shortage: Option<Failure>,
    /// Why Kong's user cannot write the prefix.
    pub prefix_not_writable: Option<String>,
}

/// The access log that an agent would read.
#[derive(Clone, Debug)]
pub struct AccessLog {
    pub chosen: Result<ChosenLog, NoLog>,
    /// The prepared settings that define the proxy's logs.
    pub settings: BTreeMap<&'static str, String>,
    /// Kong runs under `kctl node-agent run`, so the agent can read its standard output.
    pub is_supervised: bool,
    pub has_grpc_routes: bool,
}

/// kong.conf as written.
#[derive(Clone, Debug, Default)]
pub struct ConfFacts {
    /// The lines as a person reads them.
    pub lines: Vec<SettingLine>,
    /// Names in `plugins` as Kong reads them.
    pub names: Vec<String>,
    /// Why the names cannot be read from the text.
    pub plugin_list_error: Option<Failure>,
    pub values: BTreeMap<String, String>,
    /// The file itself; `None` for a kong.yml.
    pub text: Option<KongConf>,
    /// Plugins that only an overridden `lua_package_path` line leads to, each with that line's
    /// number.
    pub overridden_path_lines: BTreeMap<String, usize>,
    pub lua_path: String,
    /// Whether the file is newer than `.kong_env`.
    pub is_newer_than_prepared: bool,
    /// Other configuration files that match the running settings where this one does not.
    pub better_matches: Vec<PathBuf>,
}

/// The result of `kong prepare` with this kong.conf in a scratch prefix.
#[derive(Clone, Debug, Default)]
pub struct RenderedKeys {
    /// Keys Kong knows.
    pub known: BTreeSet<String>,
    /// Keys whose running value differs from the one rendered from this file, without `plugins` and
    /// `lua_package_path`.
    pub differing: BTreeSet<String>,
}

/// The prefix's `.kong_env`.
#[derive(Clone, Debug, Default)]
pub struct PreparedConf {
    pub names: Vec<String>,
    pub lua_path: String,
    pub owner: u32,
    /// Whether Kong's master can read it.
    pub readable: bool,
    /// Entries that came from the `LUA_PATH` of the shell that rendered it.
    pub leaked_lua_path: Vec<String>,
    /// Kong's error when it renders this configuration again.
    pub render_error: Option<String>,
}

/// The state of Kong's master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MasterState {
    #[default]
    Down,
    Suspended,
    Running,
}

#[derive(Clone, Debug, Default)]
pub struct Processes {
    pub state: MasterState,
    pub master: i32,
    pub user: u32,
    /// The number of workers that take connections.
    pub serving: usize,
    /// Whether the workers started before `.kong_env` was written.
    pub older_than_prepared: bool,
    /// Pid and age in seconds of workers that finish old requests.
    pub draining: Vec<(i32, u64)>,
    /// Age in seconds of the youngest worker that takes connections.
    pub youngest_worker_age: u64,
    pub stale_pid: Option<StalePidFile>,
    /// Workers without a master.
    pub orphans: Vec<i32>,
}

/// A pid file that does not name Kong's master.
#[derive(Clone, Debug)]
pub struct StalePidFile {
    pub path: PathBuf,
    pub pid: i32,
    /// Describes the process that has this pid now, if there is one.
    pub other_process: Option<String>,
}

/// The answers of the Admin API and the Status API.
#[derive(Clone, Debug, Default)]
pub struct ApiFacts {
    /// The answer to `GET /`. `None` if there is no Admin API, or Kong does not run.
    pub root: Option<Result<AdminRoot, Failure>>,
    pub readiness: Option<KongReadiness>,
    /// Why kctl and the Status API do not accept each other's certificates.
    pub status_failure: Option<Failure>,
    /// For each plugin, what its configurations are attached to.
    pub uses: BTreeMap<String, Vec<String>>,
}

/// The uncaught Lua errors of one plugin in the last minute.
#[derive(Clone, Debug)]
pub struct RecentLuaErrors {
    pub latest: UncaughtError,
    pub count: usize,
}

/// Kong's messages in its error log since it last loaded a configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogMessages {
    /// Why Kong rejected the last reload.
    pub reload_error: Option<String>,
    /// An `[emerg]` of nginx, such as a port that is taken.
    pub emergency: Option<String>,
    /// An error in the `init_worker` phase.
    pub worker_init: Option<String>,
    /// Why Kong could not rebuild its plugins iterator, and so ignores changed configurations.
    pub stale_iterator: Option<String>,
    /// The last Lua error at run time.
    pub runtime: Option<String>,
}

/// The files of one plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginFiles {
    /// Where Lua finds the handler, in the order of the Lua path, one for each directory.
    pub handlers: Vec<PathBuf>,
    pub schemas: Vec<PathBuf>,
    /// The entry of the Lua path that leads to the first handler, if it is relative.
    pub relative_path_entry: Option<String>,
    /// Symbolic links on the way to its files that lead nowhere.
    pub dangling_links: Vec<PathBuf>,
    /// Folders in places where a Lua file should be.
    pub folders_named_lua: Vec<PathBuf>,
    /// Where its files are, when Lua does not find them.
    pub found_elsewhere: Option<PathBuf>,
    /// Its folder on the Lua path, when that lacks the handler, and the names in it.
    pub folder_without_handler: Option<(PathBuf, Vec<String>)>,
    /// An installed plugin with a similar name.
    pub similar_name: Option<SimilarName>,
    /// Files and folders that the workers may not read or enter.
    pub unreadable: Vec<PathBuf>,
    /// The user that the workers run as.
    pub worker_uid: u32,
    /// Set if kctl installed the files, and they no longer match the digest of their release.
    pub digest_mismatch: Option<String>,
    /// The sign that the plugin was written for Kong before 3.0.
    pub old_style_sign: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimilarName {
    pub name: String,
    /// The same plugin in another spelling, such as the name of its rock. If false, it may be a
    /// different plugin.
    pub is_same_plugin: bool,
}

#[derive(Clone, Debug, Default)]
pub struct PluginServers {
    /// Whether the node has any.
    pub are_used: bool,
    pub broken: Vec<BrokenPluginServer>,
    pub outages: Vec<Outage>,
    /// The external plugins. Kong loads them although they have no Lua files.
    pub plugins: BTreeSet<String>,
}

/// A setting whose command Kong cannot run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenPluginServer {
    pub name: String,
    pub key: String,
    /// Which file is the problem, and why.
    pub why: String,
}

/// An error of the scratch Kong, with the plugin that caused it, if that is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadFailure {
    pub plugin: Option<String>,
    pub failure: Failure,
}

#[derive(Clone, Debug, Default)]
pub struct DatabaseFacts {
    /// Whether Kong uses a database.
    pub is_used: bool,
    /// The result of `kong migrations list`, if it failed or migrations are left to run.
    pub trouble: Option<Failure>,
    /// Names of plugins in use, if they were read without the Admin API.
    pub in_use: Option<BTreeSet<String>>,
}

impl ConfFacts {
    /// Takes the facts that follow from the text alone.
    pub fn with_text(self, conf: &NodeConf, lines: Vec<SettingLine>) -> Self {
        let names = conf.plugins();
        let plugin_list_error = names.as_ref().err().cloned();
        let values = conf.to_map();
        let text = conf.as_conf().cloned();
        Self {
            lines,
            names: names.unwrap_or_default(),
            plugin_list_error,
            values,
            text,
            ..self
        }
    }

    /// The line that counts for `key`.
    pub fn line(&self, key: &str) -> Option<&SettingLine> {
        self.lines
            .iter()
            .rfind(|line| line.section.is_none() && line.key == key)
    }
}

impl PluginFiles {
    /// Whether some of its files may be on this node, also under another name or outside the Lua
    /// path.
    pub fn may_exist(&self) -> bool {
        let lists = [
            &self.handlers,
            &self.schemas,
            &self.dangling_links,
            &self.folders_named_lua,
        ];
        let has_near_miss = self.found_elsewhere.is_some()
            || self.similar_name.is_some()
            || self.folder_without_handler.is_some();
        has_near_miss || lists.iter().any(|list| !list.is_empty())
    }
}

impl DoctorFacts {
    pub fn conf(&self) -> Option<&ConfFacts> {
        self.conf.as_ref()?.as_ref().ok()
    }

    pub fn prepared(&self) -> Option<&PreparedConf> {
        self.prepared.as_ref()?.as_ref().ok()
    }

    pub fn rendered(&self) -> Option<&RenderedKeys> {
        self.rendered.as_ref()?.as_ref().ok()
    }

    pub fn root(&self) -> Option<&AdminRoot> {
        self.api.root.as_ref()?.as_ref().ok()
    }

    pub fn is_running(&self) -> bool {
        self.processes.state == MasterState::Running
    }

    /// Whether the test in a scratch Kong has a result, and found no plugin that fails to load.
    /// Also true for an empty or unreadable list, which is not tested.
    pub fn has_passed_load_test(&self) -> bool {
        self.load_failures.as_ref().is_some_and(Vec::is_empty)
    }

    /// Whether the list in kong.conf names the plugin.
    pub fn is_in_conf(&self, plugin: &str) -> bool {
        self.conf()
            .is_some_and(|conf| conf.names.iter().any(|name| name == plugin))
    }

    /// Whether the running Kong has loaded the plugin.
    pub fn is_loaded(&self, plugin: &str) -> bool {
        self.root()
            .is_some_and(|root| root.available.contains_key(plugin))
    }

    /// Plugins that any configuration uses; `None` if unknown.
    pub fn in_use(&self) -> Option<&BTreeSet<String>> {
        self.root()
            .map(|root| &root.enabled)
            .or(self.database.in_use.as_ref())
    }

    /// The key that lists the plugins, for messages.
    pub fn plugins_key(&self) -> &'static str {
        self.dialect.plugins_key()
    }

    /// The plugin list that the running Kong reports, in the form of `plugins`.
    pub fn running_plugin_list(&self) -> Option<Vec<String>> {
        let mut names = self.root()?.configured_plugins.clone()?;
        if self.plugins_key() == "custom_plugins" {
            // A Kong with this old key always loads its bundled plugins, without listing them.
            names.insert(0, "bundled".into());
        }
        Some(names)
    }

    /// Whether Kong's version is unknown or unsupported. Then no other fact about the node is
    /// reliable.
    pub fn has_unsupported_version(&self) -> bool {
        let Some(Err(failure)) = &self.version else {
            return false;
        };
        matches!(
            failure.code,
            Code::KONG_VERSION_UNKNOWN | Code::KONG_VERSION_UNSUPPORTED
        )
    }
}
