//! Observes a node's Kong without changing it.
//!
//! Kong's settings exist in three forms: kong.conf, the prepared configuration that
//! `kong prepare` last wrote into the prefix and that the next SIGHUP loads, and what the workers
//! run.
//!
//! A link directory holds links to the releases that one configuration of Kong loads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use kctl_conf_editor::dialect::Dialect;
use kctl_protocol::configs::SecretFields;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::nginx::NginxSetting;
use kctl_protocol::spec::{Failure, FoundServer, KongFacts, KongLibraries};

use crate::wanted::WantedPlugins;

/// The state of a node's Kong, read without changing anything.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KongObservation {
    pub facts: KongFacts,
    /// How this version of Kong differs from others, for example in the syntax of kong.conf.
    pub dialect: Dialect,
    /// The Lua libraries that come with the installed Kong.
    pub shipped: Arc<KongLibraries>,
    /// Names in the conf file's `plugins` as the next `prepare` would read them (`bundled`
    /// included); `None` when the file cannot be read or parsed, with the reason in `trouble`.
    pub conf_plugins: Option<Vec<String>>,
    /// Names in the prefix's `.kong_env`: what the next HUP loads.
    pub prepared_plugins: Option<Vec<String>>,
    /// Our link directory in the conf file's and in the prepared `lua_package_path`.
    pub conf_link_dir: Option<PathBuf>,
    pub prepared_link_dir: Option<PathBuf>,
    /// The nginx settings in the conf file; `None` when it cannot be read.
    pub conf_nginx: Option<BTreeSet<NginxSetting>>,
    /// The releases of Go plugins for which the conf file defines a plugin server.
    pub conf_servers: BTreeSet<Digest>,
    /// The nginx settings of the last `prepare`, from the file or the environment.
    pub prepared_nginx: BTreeSet<NginxSetting>,
    /// Names and versions that the running Kong reports (`plugins.available_on_server`); without an
    /// Admin API, the names that its workers were started with. `None` when neither is known.
    pub loaded: Option<BTreeMap<String, Option<String>>>,
    /// The plugins that are configured in Kong, from its field of this name; `None` if unknown.
    pub enabled_in_cluster: Option<BTreeSet<String>>,
    /// Kong has plugin servers, so some of its plugins have no Lua files.
    pub has_plugin_servers: bool,
    /// Plugin servers that were set up without kctl, and that a Go plugin's release can take over.
    pub found_servers: BTreeMap<PluginName, FoundServer>,
    /// The user's part of `lua_package_path`, entries absolute; `None` when Kong was never
    /// prepared.
    pub lua_path: Option<String>,
    /// Link directories that old workers may still read from.
    pub old_link_dirs: BTreeSet<PathBuf>,
    /// How many complete sets of workers the old ones amount to, rounded up.
    pub old_worker_sets: usize,
    /// While the old workers run, Kong's memory limit has no room for two more sets of workers: one
    /// for a change, and one for its rollback.
    pub lacks_memory: bool,
    /// What keeps the agent from reading or changing this Kong.
    pub trouble: Option<Failure>,
    /// Kong's workers cannot use a plugin server that kctl manages, although it may listen.
    pub has_unusable_server: bool,
    /// Its workers crash or hang, so its APIs told nothing.
    pub is_unresponsive: bool,
    /// Kong is down because a restart by the agent did not finish.
    pub stopped_by_us: bool,
    /// Names that the agent's last edit added or removed, while that edit is neither proven nor
    /// rolled back. The running workers may differ from the files in these names.
    pub unproven: BTreeSet<String>,
    /// What else users should know, such as a Kong that must restart for every change, or a plugin
    /// server that is down.
    pub warnings: Vec<Failure>,
}

impl KongObservation {
    /// False if it is unknown what Kong has loaded.
    pub fn has_loaded(&self, plugin: &str) -> bool {
        let loaded = self.loaded.as_ref();
        loaded.is_some_and(|loaded| loaded.contains_key(plugin))
    }

    /// Whether `plugins` in kong.conf has this name.
    pub fn is_in_conf(&self, name: &str) -> bool {
        let mut names = self.conf_plugins.iter().flatten();
        names.any(|listed| listed == name)
    }
}

/// Observes the running Kong.
#[async_trait]
pub trait Runtime: Send + Sync {
    /// Reads the state of Kong. Cheap enough to call every few seconds. Never fails: errors are
    /// part of the answer.
    async fn observe(&self) -> KongObservation;

    /// Names the fields that the group marks as secret, so that messages mask their values.
    fn mark_secret(&self, fields: &SecretFields);

    /// Number of old workers that still run. Much cheaper than [`Self::observe`].
    fn old_workers(&self) -> u32;

    /// Proves that the running Kong matches `wanted`: all workers are younger than the prepared
    /// configuration, `GET /` on fresh connections shows the expected names, and the files that Lua
    /// resolves match the digests. Changes nothing.
    async fn prove_running(&self, wanted: &WantedPlugins) -> Result<(), Failure>;
}
