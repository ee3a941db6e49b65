//! The desired state of a node, and the state that its agent last proved.
//!
//! A [`NodeSpec`] is always complete, so a lost, repeated or delayed one is harmless. A
//! [`NodeStatus`] contains only what was observed or proven, never what was merely requested.
//!
//! Everything that a spec or a status contains belongs in this folder. This file has the types
//! that both use. The larger parts have their own modules:
//!
//! - [`method`], [`nginx`]: how a release gets onto a node, and the nginx settings that it needs.
//! - [`configs`]: work on the plugin configurations that kctl manages.
//! - [`probe`], [`traffic`], [`timeline`]: test requests, and measurements of real traffic.
//! - [`routes`], [`statistics`]: the traffic of each route, and whether it has changed.
//! - [`intent`]: which effects on clients stop a change.
//! - [`rehearsal`]: the comparison of two releases before an upgrade.

mod config_home;
pub mod configs;
mod desired;
mod disk;
mod failure;
pub mod intent;
mod kong_facts;
mod kong_role;
pub mod method;
pub mod migration;
pub mod nginx;
pub mod probe;
mod purpose;
pub mod rehearsal;
pub mod routes;
mod runtime;
mod shipped;
pub mod statistics;
mod status;
mod step_word;
pub mod timeline;
pub mod traffic;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::method::Method;
use crate::nginx::NginxSetting;
use crate::word_enum;

pub use config_home::ConfigHome;
pub use desired::{EntityTask, HoldSpec, NodeSpec, PluginSpec, SignaturePolicy};
pub use disk::{DiskSpace, MIN_FREE_BYTES};
pub use failure::{Failure, FailureFacts};
pub use kong_facts::{KongFacts, KongState, LatePlane, LostPlane, PostedConfig};
pub use kong_role::KongRole;
pub use purpose::Purpose;
pub use runtime::{Architecture, DUMP_FILE, Runtime, SERVER_FILE};
pub use shipped::{KongLibraries, KongRocks};
pub use status::{
    Entity, EntityReport, FoundPlugin, FoundServer, NodeStatus, PluginStatus, PreflightCheck,
};
pub use step_word::StepWord;

/// Log position of the entry that authorised an action: unique, ordered, never reused. Several
/// commands may share one log entry, hence the offset.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Grant {
    pub index: u64,
    pub offset: u32,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.offset)
    }
}

/// A release of a plugin, and the [`Method`] that places its files on a node, such as unpacking or
/// LuaRocks. Digest and method identify it; the version is for people.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReleaseRef {
    pub version: String,
    pub digest: Digest,
    // Omitted when it is the default, so that specs written and hashed before methods existed stay
    // the same.
    #[serde(default, skip_serializing_if = "Method::is_store")]
    pub method: Method,
    /// The nginx settings that it needs, as the release declares them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nginx: BTreeSet<NginxSetting>,
    /// Add these settings to kong.conf while the release is enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub set_nginx: bool,
    #[serde(default, skip_serializing_if = "Runtime::is_lua")]
    pub runtime: Runtime,
}

/// A release placed by one method. The agent stores each placement separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Placement {
    pub digest: Digest,
    pub method: Method,
}

impl ReleaseRef {
    /// Placed by the default method.
    pub fn new(version: impl Into<String>, digest: Digest) -> Self {
        Self {
            version: version.into(),
            digest,
            method: Method::default(),
            nginx: BTreeSet::new(),
            set_nginx: false,
            runtime: Runtime::Lua,
        }
    }

    #[must_use]
    pub fn with_method(self, method: Method) -> Self {
        Self { method, ..self }
    }

    pub fn placement(&self) -> Placement {
        Placement {
            digest: self.digest,
            method: self.method.clone(),
        }
    }

    /// The settings that the agent adds to kong.conf for it: none without `set_nginx`.
    pub fn applied_nginx_settings(&self) -> impl Iterator<Item = &NginxSetting> {
        self.set_nginx.then_some(&self.nginx).into_iter().flatten()
    }

    /// Whether both are the same files, placed by the same method, with the same settings. Versions
    /// are not compared.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.digest == other.digest
            && self.method == other.method
            && self
                .applied_nginx_settings()
                .eq(other.applied_nginx_settings())
    }
}

word_enum! {
    /// How far a plugin is on a node. `plugins` is the setting of that name in kong.conf.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Stage {
        /// Neither files of ours nor an entry in `plugins`.
        #[default]
        Absent = "Absent",
        /// Files in place, not listed or not proven loaded.
        Installed = "Installed",
        /// Listed in `plugins` and proven loaded by the running workers.
        Enabled = "Enabled",
    }
}
