//! The view of a group, and the conditions of a node that is held, being decommissioned or
//! rejected, or that has plugins that were removed from its group without it.
//!
//! A condition is a problem or note in a node's view. A person holds a node or group to keep kctl
//! from changing it.

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::node_state::NodeState;
use kctl_protocol::plural;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Failure, NodeStatus};
use kctl_protocol::time::Timestamp;
use kctl_rollout::configs::{explain_group_wait, is_comparing};
use kctl_rollout::fleet::{Fleet, Liveness, RejectReason, RejectedAgent};
use kctl_rollout::limits;
use kctl_state::state::model::{ClusterState, Decommissioning, Group, Hold, Node};
use kctl_state::state::{leftovers, window};

use crate::ViewSources;
use crate::failed_starts::failed_starts;

fn hold_view(sources: &ViewSources<'_>, hold: &Hold) -> v1::HoldView {
    v1::HoldView {
        reason: hold.reason.clone(),
        since: Some(sources.show_time(hold.since)),
        drain: hold.drain,
    }
}

/// The state shown for a node whose agent is rejected. `RolledBack` means that the agent's state
/// directory was restored from an old copy.
pub(super) fn rejected_state(why: RejectReason) -> NodeState {
    if why == RejectReason::RolledBack {
        NodeState::Quarantined
    } else {
        NodeState::Refused
    }
}

pub(super) fn rejected_condition(id: &NodeId, agent: &RejectedAgent) -> v1::Condition {
    let cause = match agent.why {
        RejectReason::Epoch => format!(
            "its agent belongs to another cluster, of epoch {}",
            agent.epoch
        ),
        RejectReason::Installation => {
            "the node is registered with another installation of its agent".into()
        }
        RejectReason::Decommissioned => "the node was decommissioned".into(),
        RejectReason::RolledBack => String::from(
            "its agent's state is older than what the node was verified with: \
             an old copy was restored",
        ),
    };
    let message = format!("{cause}; to accept this agent: kctl node approve {id}");
    Failure::new(agent.why.code(), message).into()
}

/// Adds holds and decommissioning to `view`. The state of an unreachable node stays as it is.
pub(super) fn add_hold_and_leaving(
    id: &NodeId,
    node: &Node,
    sources: &ViewSources<'_>,
    liveness: Liveness,
    view: &mut v1::NodeView,
) {
    view.hold = node.hold.as_ref().map(|hold| hold_view(sources, hold));

    if let Some(leaving) = &node.leaving {
        view.conditions
            .push(Failure::new(Code::LEAVING, describe_leaving(id, leaving, sources.fleet)).into());
        // The API uses the type `HoldView` for a decommissioning too.
        view.leaving = Some(v1::HoldView {
            reason: leaving.reason.clone(),
            since: Some(sources.show_time(leaving.since)),
            drain: false,
        });
    } else if node.hold.is_some() {
        let message =
            format!("kctl changes nothing on this node; to continue: kctl node unhold {id}");
        view.conditions
            .push(Failure::new(Code::NODE_HELD, message).into());
    }

    if liveness == Liveness::Live
        && let Some(state) = maintenance_state(node)
    {
        view.state = state.into();
    }
}

/// `None` if the node is neither leaving nor held.
fn maintenance_state(node: &Node) -> Option<NodeState> {
    match (&node.leaving, &node.hold) {
        (Some(_), _) => Some(NodeState::Leaving),
        (None, Some(hold)) if hold.drain => Some(NodeState::Draining),
        (None, Some(_)) => Some(NodeState::Held),
        (None, None) => None,
    }
}

/// Says when kctl will forget the node, and what is in the way.
fn describe_leaving(id: &NodeId, leaving: &Decommissioning, fleet: &Fleet) -> String {
    let command = format!("kctl node decommission {id}");
    let (goal, alternative) = if leaving.keeps_plugins {
        (
            "its agent has left the plugins in working order",
            format!("{command} --cancel"),
        )
    } else {
        (
            "nothing of kctl's runs there, or once its Kong is stopped",
            format!("{command} --keep-plugins, or --cancel"),
        )
    };
    let obstacle = fleet
        .status(id)
        .and_then(|status| find_obstacle_to_leaving(leaving, status));

    let mut message = format!("being decommissioned; kctl forgets the node once {goal}");
    if let Some(obstacle) = obstacle {
        message += &format!(
            "; {} {}; instead of waiting: {alternative}",
            obstacle.code, obstacle.message
        );
    }
    message
}

fn find_obstacle_to_leaving(leaving: &Decommissioning, status: &NodeStatus) -> Option<Failure> {
    if leaving.keeps_plugins {
        // The agent must first finish its work, such as a rollback or a repair of kong.conf.
        return limits::find_need_for_agent(status);
    }
    // The agent must remove every plugin, so any plugin that fails or waits is in the way.
    status
        .plugins
        .values()
        .find_map(|plugin| plugin.failure.clone().or_else(|| plugin.waiting.clone()))
}

/// Conditions for plugins that are left over on the node because their removal went on without it,
/// and for configurations that refer to such a plugin.
pub(super) fn leftover_conditions(
    state: &ClusterState,
    id: &NodeId,
    fleet: &Fleet,
) -> Vec<v1::Condition> {
    let group = state
        .nodes
        .get(id)
        .and_then(|node| state.groups.get(&node.group));
    let Some(group) = group.filter(|group| !group.leftovers.is_empty()) else {
        return Vec::new();
    };

    let mut conditions = Vec::new();
    for (plugin, nodes) in &group.leftovers {
        if !nodes.contains_key(id) {
            continue;
        }
        // Kong has unloaded the plugin, and its files stay only until the workers from before the
        // reload have ended. That needs no warning.
        let status = fleet
            .status(id)
            .and_then(|status| status.plugins.get(plugin));
        if status.is_some_and(|status| status.loaded.is_none() && status.old_workers > 0) {
            continue;
        }
        let message = format!(
            "{plugin} was removed from the group without this node; \
             its agent removes it here as soon as it can"
        );
        conditions.push(Failure::new(Code::LEFT_OVER, message).into());
    }
    conditions.extend(reference_condition(group, id, fleet));
    conditions
}

/// The condition of a node whose agent has found configurations of a leftover plugin in Kong.
fn reference_condition(group: &Group, id: &NodeId, fleet: &Fleet) -> Option<v1::Condition> {
    // One agent has the task of scanning Kong for them.
    let scan_report = fleet.status(id)?.task.as_ref()?;
    let (plugin, count) = leftovers::count_references(group, scan_report)?;
    let nodes: Vec<_> = group.leftovers[plugin].keys().map(NodeId::as_str).collect();
    let nodes = join_names(&nodes);
    let message = format!(
        "{} of {plugin} {} created after its removal, through the nodes that still have \
         it: {nodes}. The other nodes cannot load any plugin change until you delete its \
         configurations on Kong's Admin API",
        plural::count(count, "plugin configuration"),
        plural::verb(count, "were")
    );
    Some(Failure::new(Code::REFERENCED_AFTER_REMOVAL, message).into())
}

impl ViewSources<'_> {
    pub fn groups(&self) -> Vec<v1::GroupView> {
        self.state
            .groups
            .keys()
            .filter_map(|name| self.group(name))
            .collect()
    }

    pub fn group(&self, name: &GroupName) -> Option<v1::GroupView> {
        let group = self.state.groups.get(name)?;
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let wall_time = self.state.wall_time(self.now);
        let configs = &group.configs;
        let is_comparing = is_comparing(self.state, self.fleet, self.now, name, configs);
        let waiting = explain_group_wait(self.state, self.fleet, self.now, name, configs);
        Some(v1::GroupView {
            name: name.to_string(),
            nodes: count(self.state.nodes_of(name).count()),
            plugins: count(group.plugins.len()),
            hold: group.hold.as_ref().map(|hold| hold_view(self, hold)),
            windows: group.windows.iter().map(ToString::to_string).collect(),
            open: group.hold.is_none() && window::is_open(&group.windows, wall_time),
            opens_at: window::opens_at(&group.windows, wall_time).map(Timestamp::to_proto),
            // In the API, 0 means that no number is set.
            expected_nodes: group.expected_nodes.unwrap_or_default(),
            shares_database: group.shares_database,
            configs: configs.newest().map_or(0, |revision| revision.count),
            config_drift: if configs.heal { "heal" } else { "report" }.into(),
            max_watch_ms: group.max_watch_ms,
            own_config: configs.in_files,
            signers: group.signers.iter().cloned().collect(),
            failed_starts: failed_starts(self, name),
            pending_teardowns: crate::migrations::list_pending_teardowns(group),
            configs_comparing: is_comparing,
            configs_waiting: waiting.map(|waiting| self.waiting_on(&waiting)),
            secret_fields: configs
                .secrets
                .iter()
                .map(|(plugin, paths)| v1::SecretFields {
                    plugin: plugin.clone(),
                    paths: paths.iter().cloned().collect(),
                })
                .collect(),
        })
    }
}
