//! What an agent reports about its Kong: version, health, database and, in hybrid mode, data
//! planes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::KongRole;
use crate::configs::DroppedValues;
use crate::word_enum;

word_enum! {
    #[derive(Default, Serialize, Deserialize)]
    pub enum KongState {
        Running = "running",
        /// No master process lives.
        Down = "down",
        /// The master lives but does not run (SIGSTOP, traced).
        Stopped = "stopped",
        #[default]
        Unknown = "unknown",
    }
}

/// What the agent observed about its Kong. The control plane knows Kong only through these
/// facts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KongFacts {
    pub version: String,
    pub state: KongState,
    pub ready: bool,
    pub has_admin_api: bool,
    pub database: String,
    /// Hash over pg_host, port, database and schema; empty without a database.
    pub datastore: String,
    /// Workers of earlier configurations that still serve requests.
    pub old_workers: u32,
    /// For how many milliseconds, at most, a reloaded Kong may still see a deleted entity.
    pub propagation_ms: u64,
    pub master_pid: u32,
    pub role: KongRole,
    /// Hash over the certificate that the Kongs of a hybrid cluster share; else empty.
    #[serde(default)]
    pub cluster: String,
    /// Plugins that did not come with Kong and that configurations use; empty with neither an Admin
    /// API nor a declarative file to tell.
    #[serde(default)]
    pub in_use: BTreeSet<String>,
    /// The id under which a data plane reports to its control plane; else empty.
    #[serde(default)]
    pub plane: String,
    /// On a control plane of Kong: the data planes that get no configuration from it.
    #[serde(default)]
    pub lost_planes: Vec<LostPlane>,
    /// Set for a Kong with neither a database nor a declarative file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub posted: Option<PostedConfig>,
    /// The value of `plugins` that Kong runs with; empty if unknown.
    #[serde(default)]
    pub plugins: String,
    /// Where that value is set, for people.
    #[serde(default)]
    pub plugins_origin: String,
    /// How often the agent has reloaded or restarted Kong since the agent started.
    #[serde(default)]
    pub reloads: u64,
    /// The node's processor; see [`Architecture::native_name`].
    #[serde(default)]
    pub architecture: String,
    /// Milliseconds until this Kong learns of an entity that another node has written.
    #[serde(default)]
    pub poll_ms: u64,
    /// Milliseconds from then until all its workers use the entity.
    #[serde(default)]
    pub rebuild_ms: u64,
    /// Configured values for which a plugin's new release has no fields.
    #[serde(default)]
    pub dropped: Vec<DroppedValues>,
}

impl KongFacts {
    /// Whether Kong is unready only because it has never had a configuration.
    pub fn awaits_config(&self) -> bool {
        self.posted.as_ref().is_some_and(|posted| posted.awaited)
    }

    /// Whether Kong runs and is as ready as it can be. Without an Admin API there may be no way to
    /// ask it.
    pub fn is_healthy(&self) -> bool {
        self.state == KongState::Running
            && (self.ready || !self.has_admin_api || self.awaits_config())
    }
}

/// The configuration of a Kong with neither a database nor a declarative file: it is posted to
/// `/config`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PostedConfig {
    /// No configuration has arrived yet, so Kong is unready by design.
    pub awaited: bool,
    /// For each plugin in [`KongFacts::in_use`]: a sentence that names the Kubernetes objects which
    /// configure it. The user must delete them before the plugin can be removed.
    pub advice: BTreeMap<String, String>,
}

/// A data plane that gets no configuration from the reporting node, its control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostPlane {
    /// As in [`KongFacts::plane`].
    pub id: String,
    /// As in [`LatePlane::name`].
    pub name: String,
    /// It reported within the last minutes, so its machine probably still exists.
    pub recent: bool,
    /// Kong's `sync_status`, if it is connected but cannot run the configuration.
    pub incompatible: Option<String>,
}

/// A data plane of Kong's hybrid mode that has not shown its control plane that it runs the present
/// configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatePlane {
    /// As in [`KongFacts::plane`].
    pub id: String,
    /// Host name and address, as the control plane knows them.
    pub name: String,
    /// It reported to its control plane a short time ago.
    pub connected: bool,
}
