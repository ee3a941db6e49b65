//! The actions of the agent. [`crate::reconcile`] chooses them, and the agent's main loop executes
//! one at a time. `wanted` is always the whole list of kctl's plugins after the change, and
//! `plugins` are those that change.

use std::collections::BTreeMap;
use std::fmt;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Grant, Placement, ReleaseRef};

use crate::gateway::Preflight;
use crate::wanted::WantedPlugins;

/// Plugins that change together. Each has its grant: the position in the Raft log that allowed
/// the change.
pub type Grants = BTreeMap<PluginName, Grant>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Put a release's files on the node by its install method, verify them and sync them to disk.
    Fetch {
        plugin: PluginName,
        grant: Grant,
        release: ReleaseRef,
    },
    /// Test `wanted` in a temporary Kong. All plugins that need a preflight share that Kong.
    Preflight {
        plugins: Grants,
        wanted: WantedPlugins,
        how: Preflight,
    },
    /// Change the running Kong to `wanted` and prove that it runs it. The plugins share one reload.
    Enact {
        plugins: Grants,
        wanted: WantedPlugins,
    },
    /// While Kong is down: test a change of one plugin, and make Kong's next start load `wanted`.
    Arrange {
        plugin: PluginName,
        grant: Grant,
        wanted: WantedPlugins,
    },
    /// Record that Kong has started with the list of an `Arrange`.
    Confirm,
    /// Take the node out of its load balancer, before a reload or because a user has asked for it.
    Drain { plugins: Grants },
    /// Bring the node back into its load balancer.
    Undrain,
    /// Give up the releases of `plugins`, which harm clients, and make `wanted` the target of a
    /// rollback.
    Abandon {
        plugins: Grants,
        wanted: WantedPlugins,
        failure: Failure,
    },
    /// Continue to restore the last proven configuration.
    RollBack,
    /// Remove a release's files, by the method that installed them.
    Delete {
        plugin: PluginName,
        placement: Placement,
    },
    /// Delete the link directories that nothing reads any more, and end their plugin servers. Kong
    /// loads each list of plugins through its own directory of links, a "generation" in the log.
    DeleteIdleLinkDirs,
}

/// A sentence for the agent's log.
impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fetch {
                plugin, release, ..
            } => {
                write!(
                    f,
                    "fetching {plugin} {} ({})",
                    release.version,
                    release.digest.short()
                )
            }
            Self::Preflight {
                plugins, wanted, ..
            } => {
                let change = |plugin| match wanted.listed.get(plugin) {
                    Some(release) => format!("with {plugin} {}", release.version),
                    None => format!("without {plugin}"),
                };
                let changes: Vec<String> = plugins.keys().map(change).collect();
                write!(f, "trying a scratch Kong {}", changes.join(", "))
            }
            Self::Enact { plugins, .. } => {
                write!(f, "changing the running Kong for {}", join_names(plugins))
            }
            Self::Arrange { plugin, .. } => write!(f, "changing {plugin} for Kong's next start"),
            Self::Confirm => f.write_str("Kong has started with the arranged plugins"),
            Self::Drain { .. } => f.write_str("draining the node"),
            Self::Undrain => f.write_str("bringing the node back into its load balancer"),
            Self::Abandon { failure, .. } => f.write_str(&failure.message),
            Self::RollBack => f.write_str("rolling back to the last proven configuration"),
            Self::Delete { plugin, placement } => {
                write!(
                    f,
                    "deleting the files of {plugin} ({})",
                    placement.digest.short()
                )
            }
            Self::DeleteIdleLinkDirs => f.write_str("deleting unused generations"),
        }
    }
}

/// Joins the plugins' names with commas, for a log line.
pub fn join_names(plugins: &Grants) -> String {
    plugins
        .keys()
        .map(PluginName::as_str)
        .collect::<Vec<_>>()
        .join(", ")
}
