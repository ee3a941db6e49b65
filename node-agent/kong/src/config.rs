//! The agent's settings for one Kong: where it is, and how to change it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kctl_protocol::name::PluginName;
use kctl_reconcile::gateway::Preflight;

use crate::admin_api::AdminCredentials;
use crate::environment::Variables;
use crate::identity::KongPaths;

/// Where a node's Kong is. All paths are absolute.
#[derive(Clone, Debug)]
pub struct KongConfig {
    pub bin: PathBuf,
    pub conf: PathBuf,
    pub prefix: PathBuf,
    /// The custom nginx template, where Kong's start command does not show it.
    pub nginx_conf: Option<PathBuf>,
    pub state_dir: PathBuf,
    /// Holds `gen/<link directory>`.
    pub lua_dir: PathBuf,
    /// The previous `lua_dir`, if the agent has moved away from one.
    pub former_lua_dir: Option<PathBuf>,
    /// This process starts Kong, so Kong has its user and variables.
    pub starts_kong: bool,
    pub preflight: Preflight,
    pub apply: Apply,
    pub credentials: AdminCredentials,
    /// Variables for the servers of plugins in Go.
    pub server_env: BTreeMap<PluginName, Variables>,
}

impl KongConfig {
    pub fn paths(&self) -> KongPaths<'_> {
        KongPaths {
            bin: &self.bin,
            conf: &self.conf,
            prefix: &self.prefix,
            state_dir: &self.state_dir,
        }
    }
}

/// How Kong loads a changed list of plugins. Kong before 0.11 is always restarted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Apply {
    /// `kong prepare` and a reload: no request is lost.
    #[default]
    Reload,
    /// `kong restart`: the node serves no requests for a moment.
    Restart,
}
