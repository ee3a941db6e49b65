//! What the agent knows about its node when it decides on the next action.
//!
//! The proven list of plugins is the last one that Kong was seen to run or, after a change while
//! Kong was down, the one that it will start with. A link directory has links to the files of one
//! such list.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, FoundPlugin, Placement, ReleaseRef};
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::Conflicts;
use crate::gateway::KongObservation;
use crate::next_start::NextStart;
use crate::takeovers::Takeovers;
use crate::wanted::WantedPlugins;

/// The observed state of the node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeObservation {
    pub kong: KongObservation,
    /// The releases whose files are on the node's disk and were verified there. A [`Placement`] is
    /// a release's digest and the method that installed the files.
    pub stored: BTreeMap<PluginName, BTreeSet<Placement>>,
    /// Stored releases that cannot be loaded together.
    pub conflicts: Conflicts,
    /// The proven list of plugins. The agent restores it when a new one fails.
    pub proven: WantedPlugins,
    /// The releases of `proven` that were put into kong.conf while Kong was down.
    pub next_start: NextStart,
    /// Whether the running Kong still matches `proven`.
    pub proof_holds: bool,
    /// A reload could not be proven, and `proven` is not restored yet.
    pub rollback_due: bool,
    /// Plugins that this agent has ever added to `plugins` in kong.conf. It leaves the others
    /// alone.
    pub managed: BTreeSet<PluginName>,
    /// Plugins that the user had listed before an operation made them kctl's.
    pub takeovers: Takeovers,
    /// Whether a link directory is unused: it is not in kong.conf, in the output of the last
    /// `kong prepare`, or in a proven list.
    pub has_idle_link_dirs: bool,
    /// Warnings for the status, for example that a removal has left files that are not kctl's.
    pub notices: Vec<Failure>,
    /// Placements whose files no longer match the release.
    pub damaged: BTreeMap<PluginName, BTreeSet<Placement>>,
    /// Plugins whose files were changed by others and then restored. Kong may have loaded the
    /// changed files meanwhile.
    pub tainted: BTreeSet<PluginName>,
    pub last_reload: Option<Timestamp>,
    /// Plugins that are listed or loaded, but that others installed.
    pub found: Vec<FoundPlugin>,
    pub policy: AgentPolicy,
    pub drain_state: DrainState,
    /// Why a hook for the load balancer has just failed. The agent waits before it retries.
    pub hook_failure: Option<Failure>,
    /// Plugins to leave unchanged because the cluster was restored from a backup. The value is the
    /// release that the restored cluster had enabled, if any. The plugin is held until that
    /// changes.
    pub held: BTreeMap<PluginName, Option<ReleaseRef>>,
    /// Why the agent no longer reloads Kong to make it match `proven` again.
    pub repairs_stopped: Option<Failure>,
    /// Set while a watched release fails all its requests, and no leader answers.
    pub unattended_harm: Option<Failure>,
}

impl NodeObservation {
    pub fn is_damaged(&self, plugin: &PluginName, release: &ReleaseRef) -> bool {
        let damaged = self.damaged.get(plugin);
        damaged.is_some_and(|damaged| damaged.contains(&release.placement()))
    }
    pub(super) fn has_stored(&self, plugin: &PluginName, release: &ReleaseRef) -> bool {
        self.stored
            .get(plugin)
            .is_some_and(|stored| stored.contains(&release.placement()))
    }
}

/// Whether the node is in its load balancer, according to the hooks that succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainState {
    #[default]
    In,
    /// A hook failed, or was interrupted.
    Unsure,
    Out,
}

/// Settings from the node's own configuration that control how the agent works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentPolicy {
    /// Minimum milliseconds between two reloads. A rollback does not wait.
    pub reload_interval_ms: u64,
    /// Whether to repair changes that others made to kctl's files and directives, or only report
    /// them.
    pub heal: bool,
    /// Whether hooks are configured that take the node out of its load balancer and bring it back.
    pub drains: bool,
    /// The agent changes Kong only during an operation, and to finish a rollback.
    pub is_passive: bool,
    /// The agent runs inside a command with `--local`.
    pub ends_with_command: bool,
    /// A change waits while the workers of this many earlier reloads still finish their requests.
    pub max_old_sets: usize,
}

impl Default for AgentPolicy {
    fn default() -> Self {
        Self {
            reload_interval_ms: 0,
            heal: true,
            drains: false,
            is_passive: false,
            ends_with_command: false,
            max_old_sets: 4,
        }
    }
}

/// Proven plugins that the next reload would drop, because others removed them, or the settings
/// that they need, from kong.conf.
pub fn dropped_from_conf(observed: &NodeObservation) -> impl Iterator<Item = &PluginName> {
    observed
        .proven
        .listed
        .iter()
        .filter(|(plugin, release)| is_missing_in_conf(plugin, release, observed))
        .map(|(plugin, _)| plugin)
}

/// Whether kong.conf lacks something that a proven release needs. False if the file is unreadable.
fn is_missing_in_conf(
    plugin: &PluginName,
    release: &ReleaseRef,
    observed: &NodeObservation,
) -> bool {
    let kong = &observed.kong;
    if kong.conf_plugins.is_none() {
        return false;
    }
    let has_link_dir = kong.conf_link_dir == observed.proven.link_dir;
    let has_name = kong.is_in_conf(plugin.as_str());
    let has_nginx_settings = kong.conf_nginx.as_ref().is_none_or(|nginx| {
        release
            .applied_nginx_settings()
            .all(|setting| nginx.contains(setting))
    });
    // A release in Go needs the settings of its plugin server.
    let has_server = release.runtime.is_lua() || kong.conf_servers.contains(&release.digest);
    !(has_link_dir && has_name && has_nginx_settings && has_server)
}
