//! What the doctor has observed on a node: the input of [`super::diagnose`].
//!
//! A setting passes three stages, which may disagree:
//!
//! 1. The user writes it in kong.conf: [`ConfFacts`].
//! 2. `kong prepare` writes it to `.kong_env` in Kong's prefix: [`PreparedConf`].
//! 3. A reload loads that, and the running Kong reports it: [`ApiFacts`].
//!
//! The doctor also tries kong.conf out in a temporary prefix: [`PrepareDryRun`] and
//! [`StartupTest`].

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

/// The result of one attempt to learn something about the node.
#[derive(Clone, Debug, Default)]
pub enum DoctorFact<T> {
    /// The attempt does not apply to this node, or an earlier failure has prevented it.
    #[default]
    NotTried,
    Known(T),
    Failed(Failure),
}

impl<T> DoctorFact<T> {
    pub fn value(&self) -> Option<&T> {
        match self {
            Self::Known(value) => Some(value),
            Self::NotTried | Self::Failed(_) => None,
        }
    }

    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Failed(failure) => Some(failure),
            Self::NotTried | Self::Known(_) => None,
        }
    }
}

impl<T> From<Result<T, Failure>> for DoctorFact<T> {
    fn from(result: Result<T, Failure>) -> Self {
        result.map_or_else(Self::Failed, Self::Known)
    }
}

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
    pub version: DoctorFact<String>,
    pub conf: DoctorFact<ConfFacts>,
    pub prepared: DoctorFact<PreparedConf>,
    pub dry_run: DoctorFact<PrepareDryRun>,
    pub startup_test: StartupTest,
    /// `KONG_…` variables of the processes and the unit that may have started Kong.
    pub environment: BTreeMap<String, String>,
    pub processes: Processes,
    pub api: ApiFacts,
    pub log: LogMessages,
    /// `None` unless Kong runs, and is new enough for the `nginx_*` settings that improve a log.
    pub access_log: Option<AccessLog>,
    /// Why the kernel cannot isolate the temporary Kong of a rehearsal from the network and the
    /// node.
    pub isolation_failure: Option<Failure>,
    /// The key is the plugin's name.
    pub lua_errors: BTreeMap<String, RecentLuaErrors>,
    /// Workers that ended abnormally in the last minute.
    pub crashes: Vec<Crash>,
    /// The files of every plugin that is listed or in use, and neither bundled with Kong nor
    /// run by a plugin server.
    pub plugins: BTreeMap<String, PluginFiles>,
    pub servers: PluginServers,
    /// Bundled plugins with another copy on the user's own Lua path, each with that copy's handler.
    pub shadowed_bundled_plugins: BTreeMap<String, PathBuf>,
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
    /// Which of the proxy's logs it is, or why none is usable.
    pub chosen: Result<ChosenLog, NoLog>,
    /// The prepared settings that define the proxy's logs.
    pub settings: BTreeMap<&'static str, String>,
    /// Kong runs under `kctl node-agent run`, so the agent can read its standard output.
    pub is_supervised: bool,
    /// Kong has routes for gRPC, so the log should also record the statuses of gRPC calls.
    pub has_grpc_routes: bool,
}

/// kong.conf as written.
#[derive(Clone, Debug, Default)]
pub struct ConfFacts {
    /// Every setting and section header, including those that Kong ignores.
    pub lines: Vec<SettingLine>,
    /// Names in `plugins` as Kong reads them. Empty if `plugin_list_error` is set.
    pub plugin_names: Vec<String>,
    /// Why the doctor cannot read the names, for example because `plugins` refers to a vault.
    pub plugin_list_error: Option<Failure>,
    /// The value that Kong reads for each key.
    pub values: BTreeMap<String, String>,
    /// The parsed file; `None` for the kong.yml of a Kong before 0.9.
    pub text: Option<KongConf>,
    /// If the file sets `lua_package_path` twice, Kong ignores the earlier line. These are the
    /// plugins that only such a line leads to, each with the line's number.
    pub overridden_path_lines: BTreeMap<String, usize>,
    pub lua_path: String,
    /// Whether the file is newer than `.kong_env`.
    pub is_newer_than_prepared: bool,
    /// Other configuration files that match the running settings where this one does not.
    pub better_matches: Vec<PathBuf>,
}

/// Kong's settings in `.kong_env`: the output of the last `kong prepare`, which a reload loads.
#[derive(Clone, Debug, Default)]
pub struct PreparedConf {
    pub plugin_names: Vec<String>,
    pub lua_path: String,
    /// The user id of the file's owner.
    pub owner: u32,
    pub is_readable_by_master: bool,
    /// Entries of the Lua path that came from `LUA_PATH` in the shell that ran `kong prepare`.
    pub leaked_lua_path: Vec<String>,
    /// Kong's error if it rejects these settings.
    pub rejection: Option<String>,
}

/// The result of the doctor's own `kong prepare` with kong.conf, in a temporary prefix and without
/// `KONG_…` variables.
#[derive(Clone, Debug, Default)]
pub struct PrepareDryRun {
    /// The keys that this Kong knows.
    pub known_keys: BTreeSet<String>,
    /// Keys that have another value in the node's own `.kong_env`. `plugins` and `lua_package_path`
    /// are left out, because the checks compare those directly.
    pub differing_keys: BTreeSet<String>,
}

/// The result of starting a temporary second Kong with the plugins of kong.conf.
#[derive(Clone, Debug, Default)]
pub enum StartupTest {
    /// This Kong is too old for the test, or the node has a problem that another fact records.
    #[default]
    NotTried,
    /// The test itself failed, which says nothing about the plugins.
    Inconclusive(Failure),
    Tested {
        /// Empty if all plugins load, or if kong.conf has no readable names to test.
        failures: Vec<LoadFailure>,
        /// Why the test skipped some checks or plugins, so that there may be more failures.
        incomplete: Option<Failure>,
    },
}

impl StartupTest {
    pub fn has_result(&self) -> bool {
        matches!(self, Self::Tested { .. })
    }

    /// Whether no plugin has failed. The test may still be incomplete.
    pub fn has_passed(&self) -> bool {
        self.has_result() && self.failures().is_empty()
    }

    pub fn failures(&self) -> &[LoadFailure] {
        match self {
            Self::Tested { failures, .. } => failures,
            Self::NotTried | Self::Inconclusive(_) => &[],
        }
    }

    /// The error that has prevented all or part of the test.
    pub fn obstacle(&self) -> Option<&Failure> {
        match self {
            Self::NotTried => None,
            Self::Inconclusive(failure) => Some(failure),
            Self::Tested { incomplete, .. } => incomplete.as_ref(),
        }
    }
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
    /// The master's pid and user id. Both are 0 while Kong is down.
    pub master: i32,
    pub user: u32,
    /// The number of workers that take connections.
    pub serving: usize,
    /// Whether the workers started before `.kong_env` was written.
    pub older_than_prepared: bool,
    /// Age in seconds of each worker from before a reload that still finishes its requests.
    pub draining_ages: Vec<u64>,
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
    /// The answer to `GET /`. Not tried if there is no Admin API, or Kong does not run.
    pub root: DoctorFact<AdminRoot>,
    pub readiness: Option<KongReadiness>,
    /// Why kctl and the Status API do not accept each other's certificates.
    pub status_failure: Option<Failure>,
    /// For each plugin that is in use but not loaded or not listed, the services, routes and
    /// consumers of its configurations.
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
    /// Says which file shows that the plugin was written for Kong before 3.0.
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
    /// The servers that do not listen although Kong runs.
    pub outages: Vec<Outage>,
    /// The plugins that these servers run. Kong loads them although they have no Lua files.
    pub plugins: BTreeSet<String>,
}

/// A plugin server whose command Kong cannot run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenPluginServer {
    pub name: String,
    /// The setting that has the command.
    pub key: String,
    /// Which file is the problem, and why.
    pub why: String,
}

/// An error in the [`StartupTest`], with the plugin that caused it, if that is known.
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
    pub failure: Option<Failure>,
    /// Names of plugins in use, if they were read without the Admin API.
    pub in_use: Option<BTreeSet<String>>,
}

impl ConfFacts {
    /// Replaces the facts that follow from the file's text alone, and keeps the others.
    pub fn with_text(self, conf: &NodeConf, lines: Vec<SettingLine>) -> Self {
        Self {
            lines,
            plugin_names: conf.plugins().unwrap_or_default(),
            plugin_list_error: conf.plugins().err(),
            values: conf.to_map(),
            text: conf.as_conf().cloned(),
            ..self
        }
    }

    /// The line from which Kong takes `key`: the last one outside any `[section]`.
    pub fn line(&self, key: &str) -> Option<&SettingLine> {
        self.lines
            .iter()
            .rfind(|line| line.section.is_none() && line.key == key)
    }
}

impl LogMessages {
    /// Why Kong, or else nginx, rejected the last configuration.
    pub fn load_error(&self) -> Option<&String> {
        self.reload_error.as_ref().or(self.emergency.as_ref())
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
        self.conf.value()
    }

    pub fn prepared(&self) -> Option<&PreparedConf> {
        self.prepared.value()
    }

    /// The Admin API's answer to `GET /`.
    pub fn admin_root(&self) -> Option<&AdminRoot> {
        self.api.root.value()
    }

    pub fn is_running(&self) -> bool {
        self.processes.state == MasterState::Running
    }

    /// Whether the list in kong.conf names the plugin.
    pub fn is_in_conf(&self, plugin: &str) -> bool {
        self.conf()
            .is_some_and(|conf| conf.plugin_names.iter().any(|name| name == plugin))
    }

    /// Whether the running Kong has loaded the plugin.
    pub fn is_loaded(&self, plugin: &str) -> bool {
        self.admin_root()
            .is_some_and(|root| root.available.contains_key(plugin))
    }

    /// Plugins that any configuration uses; `None` if unknown.
    pub fn in_use(&self) -> Option<&BTreeSet<String>> {
        // The Admin API calls the plugins in use "enabled".
        self.admin_root()
            .map(|root| &root.enabled)
            .or(self.database.in_use.as_ref())
    }

    /// The key that lists the plugins: `plugins`, or one such as `custom_plugins` in an old Kong.
    pub fn plugins_key(&self) -> &'static str {
        self.dialect.plugins_key()
    }

    /// The plugin list that the running Kong reports, in the form of `plugins`.
    pub fn running_plugin_list(&self) -> Option<Vec<String>> {
        let mut names = self.admin_root()?.configured_plugins.clone()?;
        if self.plugins_key() == "custom_plugins" {
            // A Kong with this old key always loads its bundled plugins, without listing them.
            names.insert(0, "bundled".into());
        }
        Some(names)
    }

    /// Whether Kong's version is unknown or unsupported. Then no other fact about the node is
    /// reliable.
    pub fn has_unsupported_version(&self) -> bool {
        let Some(failure) = self.version.failure() else {
            return false;
        };
        matches!(
            failure.code,
            Code::KONG_VERSION_UNKNOWN | Code::KONG_VERSION_UNSUPPORTED
        )
    }
}
