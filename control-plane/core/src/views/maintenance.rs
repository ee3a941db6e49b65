//! Views of holds, windows, decommissioning, rejected agents and leftovers.

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::node_state::NodeState;
use kctl_shared::plural;
use kctl_shared::proto::v1;
use kctl_shared::time::Timestamp;

use super::ViewSources;
use crate::rollout::fleet::{Fleet, Liveness, RejectReason, RejectedAgent};
use crate::rollout::{configs, limits};
use crate::state::model::{ClusterState, Hold, Node};
use crate::state::{leftovers, window};

fn hold(hold: &Hold) -> v1::HoldView {
    v1::HoldView {
        reason: hold.reason.clone(),
        since: Some(hold.since.to_proto()),
        drain: hold.drain,
    }
}

/// The state shown for a node whose agent is rejected.
pub(super) fn refused(why: RejectReason) -> NodeState {
    if why == RejectReason::RolledBack {
        NodeState::Quarantined
    } else {
        NodeState::Refused
    }
}

pub(super) fn why_refused(id: &NodeId, refused: &RejectedAgent) -> v1::Condition {
    let what = match refused.why {
        RejectReason::Epoch => format!("its agent belongs to another cluster, of epoch {}", refused.epoch),
        RejectReason::Installation => "the node is registered with another installation of its agent".into(),
        RejectReason::Decommissioned => "the node was decommissioned".into(),
        RejectReason::RolledBack => {
            "its agent's state is older than what the node was verified with: an old copy was restored".into()
        }
    };
    let message = format!("{what}; to accept this agent: kctl node approve {id}");
    v1::Condition {
        code: refused.why.code().into(),
        message,
    }
}

/// Adds holds and decommissioning to `view`. The state of an unreachable node stays as it is.
pub(super) fn of(
    id: &NodeId,
    node: &Node,
    fleet: &Fleet,
    liveness: Liveness,
    view: &mut v1::NodeView,
) {
    view.hold = node.hold.as_ref().map(hold);
    let mut say = |state: NodeState, code: Code, message: String| {
        if liveness == Liveness::Live {
            view.state = state.into();
        }
        view.conditions.push(v1::Condition {
            code: code.into(),
            message,
        });
    };

    if let Some(leaving) = &node.leaving {
        let waits = fleet
            .status(id)
            .and_then(|status| match leaving.keeps_plugins {
                true => limits::needs_agent(status),
                false => status
                    .plugins
                    .values()
                    .find_map(|p| p.failure.clone().or_else(|| p.waiting.clone())),
            });
        let command = format!("kctl node decommission {id}");
        let (when, instead) = match leaving.keeps_plugins {
            true => (
                "its agent has left the plugins in working order",
                format!("{command} --cancel"),
            ),
            false => (
                "nothing of kctl's runs there, or once its Kong is stopped",
                format!("{command} --keep-plugins, or --cancel"),
            ),
        };
        let waits =
            waits.map(|w| format!("; {} {}; instead of waiting: {instead}", w.code, w.message));
        let message = format!(
            "being decommissioned; kctl forgets the node once {when}{}",
            waits.unwrap_or_default()
        );
        say(NodeState::Leaving, Code::LEAVING, message);
        let reason = leaving.reason.clone();
        let since = Some(leaving.since.to_proto());
        view.leaving = Some(v1::HoldView {
            reason,
            since,
            drain: false,
        });
    } else if let Some(hold) = &node.hold {
        let state = if hold.drain {
            NodeState::Draining
        } else {
            NodeState::Held
        };
        say(
            state,
            Code::NODE_HELD,
            format!("kctl changes nothing on this node; to continue: kctl node unhold {id}"),
        );
    }
}

/// Conditions for plugins that are left over on the node, and for configurations that refer to a leftover plugin.
pub(super) fn left_over(state: &ClusterState, id: &NodeId, fleet: &Fleet) -> Vec<v1::Condition> {
    let group = state
        .nodes
        .get(id)
        .and_then(|node| state.groups.get(&node.group));
    let Some(group) = group.filter(|group| !group.leftovers.is_empty()) else {
        return Vec::new();
    };
    let left = group
        .leftovers
        .iter()
        .filter(|(_, nodes)| nodes.contains_key(id));
    // Files that only wait for old workers are no problem of their own.
    let left = left.filter(|(plugin, _)| {
        let status = fleet
            .status(id)
            .and_then(|status| status.plugins.get(*plugin));
        !status.is_some_and(|status| status.loaded.is_none() && status.old_workers > 0)
    });
    let left = left.map(|(plugin, _)| v1::Condition {
        code: Code::LEFT_OVER.into(),
        message: format!("{plugin} was removed from the group without this node; its agent removes it here as soon as it can"),
    });
    let task = fleet.status(id).and_then(|status| status.task.as_ref());
    let referring = task.and_then(|task| leftovers::referring(group, task)).map(|(plugin, count)| {
        let nodes = group.leftovers[plugin].keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        v1::Condition {
            code: Code::REFERENCED_AFTER_REMOVAL.into(),
            message: format!(
                "{} of {plugin} {} created after its removal, through the nodes that still have \
                 it: {nodes}. The other nodes cannot load any plugin change until you delete its configurations on Kong's Admin API",
                plural::count(count, "plugin configuration"),
                plural::verb(count, "were")
            ),
        }
    });
    left.chain(referring).collect()
}

impl ViewSources<'_> {
    pub fn groups(&self) -> Vec<v1::GroupView> {
        self.state
            .groups
            .keys()
            .filter_map(|name| self.group(name))
            .collect()
    }

    pub fn group(&self, name: &kctl_shared::name::GroupName) -> Option<v1::GroupView> {
        let group = self.state.groups.get(name)?;
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        Some(v1::GroupView {
            name: name.to_string(),
            nodes: count(self.state.nodes_of(name).count()),
            plugins: count(group.plugins.len()),
            hold: group.hold.as_ref().map(hold),
            windows: group.windows.iter().map(ToString::to_string).collect(),
            open: group.hold.is_none() && window::is_open(&group.windows, self.now),
            opens_at: window::opens_at(&group.windows, self.now).map(Timestamp::to_proto),
            expected_nodes: group.expected_nodes.unwrap_or_default(),
            shares_database: group.shares_database,
            configs: group.configs.newest().map_or(0, |r| r.count),
            config_drift: if group.configs.heal { "heal" } else { "report" }.into(),
            own_config: group.configs.in_files,
            signers: group.signers.iter().cloned().collect(),
            failed_starts: self.failed_starts(name),
            configs_comparing: configs::is_comparing(
                self.state,
                self.fleet,
                self.now,
                name,
                &group.configs,
            ),
            configs_waiting: configs::waiting(
                self.state,
                self.fleet,
                self.now,
                name,
                &group.configs,
            )
            .map(|waiting| super::waiting_on(&waiting)),
            secret_fields: group
                .configs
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
