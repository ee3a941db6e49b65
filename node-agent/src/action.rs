//! The actions of the agent.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::fmt;

use kctl_shared::name::PluginName;
use kctl_shared::spec::{Grant, Placement, ReleaseRef};

use crate::gateway::Preflight;
use crate::gateway::WantedPlugins;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Fetch, verify and sync a release's files, by its method.
    Fetch {
        plugin: PluginName,
        grant: Grant,
        release: ReleaseRef,
    },
    /// Try in a scratch Kong what `wanted` would load, with one Kong for all plugins that wait for one.
    Preflight {
        plugins: BTreeMap<PluginName, Grant>,
        wanted: WantedPlugins,
        how: Preflight,
    },
    /// Change the running Kong to `wanted` and prove it, with one reload for all plugins that wait for one.
    Enact {
        plugins: BTreeMap<PluginName, Grant>,
        wanted: WantedPlugins,
    },
    /// While Kong is down: test a change of one plugin, and make Kong's next start load `wanted`.
    Arrange {
        plugin: PluginName,
        grant: Grant,
        wanted: WantedPlugins,
    },
    /// Record that Kong has started with what was arranged.
    Confirm,
    /// Take the node out of its load balancer, before a reload or because its hold asks for it.
    Drain {
        plugins: BTreeMap<PluginName, Grant>,
    },
    /// Bring the node back into its load balancer.
    Undrain,
    /// Continue to restore the last proven configuration.
    RollBack,
    /// Remove a placement of a release, by its method.
    Delete {
        plugin: PluginName,
        placement: Placement,
    },
    /// Delete link directories that nothing reads any more, and end their plugin servers.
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
                write!(f, "changing the running Kong for {}", names(plugins))
            }
            Self::Arrange { plugin, .. } => write!(f, "changing {plugin} for Kong's next start"),
            Self::Confirm => f.write_str("Kong has started with the arranged plugins"),
            Self::Drain { .. } => f.write_str("draining the node"),
            Self::Undrain => f.write_str("bringing the node back into its load balancer"),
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

pub(crate) fn names(plugins: &BTreeMap<PluginName, Grant>) -> String {
    plugins
        .keys()
        .map(PluginName::as_str)
        .collect::<Vec<_>>()
        .join(", ")
}
