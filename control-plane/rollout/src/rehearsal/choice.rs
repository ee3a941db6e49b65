//! Chooses the node that rehearses an upgrade: it sends the same requests through the former and
//! the new release, in temporary Kongs.
//!
//! A command that changes several plugins starts a batch of operations. `siblings` are the others
//! of that batch. They should all rehearse on one node.

use kctl_protocol::digest::Digest;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::spec::{KongFacts, KongRole, NodeStatus};
use kctl_protocol::time::Timestamp;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, RehearsalState};

use crate::fleet::Fleet;

/// Why a node cannot rehearse. The further down, the closer the node is to being able.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RehearsalObstacle {
    Unavailable,
    OtherRelease,
}

impl RehearsalObstacle {
    /// The text that users see after "not rehearsed, because".
    pub fn reason(self) -> &'static str {
        match self {
            Self::Unavailable => "no node with a running Kong is available",
            Self::OtherRelease => "no available node runs the former release",
        }
    }
}

/// How well a Kong suits a rehearsal, the best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Suitability {
    /// It can list the routes, and has the settings with which clients are served.
    ProxyWithAdminApi,
    ControlPlane,
    Other,
}

impl Suitability {
    fn of(kong: &KongFacts) -> Self {
        match kong.role {
            _ if !kong.has_admin_api => Self::Other,
            KongRole::DataPlane => Self::Other,
            KongRole::ControlPlane => Self::ControlPlane,
            _ => Self::ProxyWithAdminApi,
        }
    }
}

/// Orders the nodes that can rehearse, the best first. Earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// How many rehearsals of the batch went to another node, or cannot run on this one.
    rehearsals_elsewhere: usize,
    suitability: Suitability,
    /// For some operation of the batch, the preflight starts no temporary Kong on this node, so the
    /// node would start one only to rehearse. `false` ranks first.
    needs_extra_scratch_kong: bool,
}

impl Rank {
    fn of(
        node: &NodeId,
        status: &NodeStatus,
        operation: &Operation,
        siblings: &[&Operation],
    ) -> Self {
        let mut batch = siblings.iter().copied().chain([operation]);
        Self {
            rehearsals_elsewhere: siblings
                .iter()
                .filter(|sibling| rehearses_elsewhere(sibling, node, status))
                .count(),
            suitability: Suitability::of(&status.kong),
            needs_extra_scratch_kong: batch.any(|part| !part.needs_scratch_kong_on(node)),
        }
    }
}

/// Whether the sibling's rehearsal went to another node, or cannot run on this one.
fn rehearses_elsewhere(sibling: &Operation, node: &NodeId, status: &NodeStatus) -> bool {
    match &sibling.rehearsal {
        // It has no node yet.
        Some(RehearsalState::Due) => {
            let can_run_here =
                sibling.target.includes(node) && runs_former_release(sibling, status);
            !can_run_here
        }
        Some(RehearsalState::Running(rehearser)) => rehearser.node != *node,
        Some(RehearsalState::Finished { .. }) | None => false,
    }
}

/// Chooses the best of `nodes`. If possible, the `siblings` in the operation's batch get the same
/// one, because some faults show only when the new releases run together.
///
/// # Errors
/// The obstacle of the node that came closest.
pub fn choose_node<'a>(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    operation: &Operation,
    siblings: &[&Operation],
    nodes: impl Iterator<Item = &'a NodeId>,
) -> Result<&'a NodeId, RehearsalObstacle> {
    let mut closest = RehearsalObstacle::Unavailable;
    let mut candidates = Vec::new();
    for node in nodes {
        match ensure_can_rehearse(state, fleet, now, operation, node) {
            Ok(status) => candidates.push((Rank::of(node, status, operation, siblings), node)),
            Err(obstacle) => closest = closest.max(obstacle),
        }
    }
    let (_, best) = candidates.into_iter().min().ok_or(closest)?;
    Ok(best)
}

/// Returns the node's status if it can rehearse the operation.
fn ensure_can_rehearse<'a>(
    state: &ClusterState,
    fleet: &'a Fleet,
    now: Timestamp,
    operation: &Operation,
    node: &NodeId,
) -> Result<&'a NodeStatus, RehearsalObstacle> {
    // The agent of a held node must change nothing on it.
    if !fleet.is_kong_running(node, now) || state.is_held(node) {
        return Err(RehearsalObstacle::Unavailable);
    }
    let status = fleet.status(node).ok_or(RehearsalObstacle::Unavailable)?;
    if !runs_former_release(operation, status) {
        return Err(RehearsalObstacle::OtherRelease);
    }
    Ok(status)
}

/// Whether the node runs the code that the operation replaces: kctl's former release, or else a
/// different copy that was installed by hand.
pub fn runs_former_release(operation: &Operation, status: &NodeStatus) -> bool {
    let Some(previous) = operation.previous else {
        let unmanaged_copies = &status.found;
        return unmanaged_copies
            .iter()
            .any(|copy| copy.plugin == operation.plugin && copy.digest != Some(operation.release));
    };
    find_loaded_release(status, &operation.plugin) == Some(previous)
}

fn find_loaded_release(status: &NodeStatus, plugin: &PluginName) -> Option<Digest> {
    Some(status.plugins.get(plugin)?.loaded.as_ref()?.digest)
}

/// Orders the nodes for a change of configurations, as [`Rank`] does for an upgrade.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ConfigsRank {
    is_held: bool,
    runs_other_releases: bool,
    suitability: Option<Suitability>,
}

/// Sorts the nodes by how well they can rehearse a change of configurations, the best first. It
/// drops none, because a node that cannot rehearse can still compare the change with Kong.
pub fn sort_for_configs(
    state: &ClusterState,
    fleet: &Fleet,
    group: &GroupName,
    nodes: &mut [NodeId],
) {
    nodes.sort_by_cached_key(|node| {
        let status = fleet.status(node);
        ConfigsRank {
            is_held: state.is_held(node),
            runs_other_releases: status
                .is_none_or(|status| runs_other_releases(state, group, status)),
            suitability: status.map(|status| Suitability::of(&status.kong)),
        }
    });
}

/// Whether the node has loaded another release of some plugin than its group has.
fn runs_other_releases(state: &ClusterState, group: &GroupName, status: &NodeStatus) -> bool {
    let mut plugins = state
        .groups
        .get(group)
        .into_iter()
        .flat_map(|group| &group.plugins);
    plugins.any(|(name, plugin)| find_loaded_release(status, name) != plugin.release)
}
