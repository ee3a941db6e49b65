//! Builds the views that people see from the replicated state, the leader's inventory and the
//! plan's report.
//!
//! A view is a protobuf message of `kctl.v1`, which the API, the dashboard and the command line use
//! directly. Most builders read [`ViewSources`], and each topic has one file.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-state`, `kctl-rollout`.
#![deny(clippy::disallowed_methods)]

pub mod accepted;
mod audit;
mod blind_spots;
mod changes;
pub mod clocks;
pub mod configs;
mod data_planes;
mod errors;
mod failed_starts;
pub mod forecast;
mod in_use;
mod interventions;
mod maintenance;
mod migrations;
mod nodes;
mod operations;
mod plugins;
mod rehearsal;
pub mod rehearsal_result;
mod releases;
pub mod secret_fields;
pub mod tokens;
mod traffic;
mod warnings;

use kctl_protocol::attention;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{Failure, NodeStatus};
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::Fleet;
use kctl_rollout::undo::UndoPlanner;
use kctl_rollout::waiting::{WaitingOn, WaitingReport};
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::model::{ClusterState, Group};

pub use audit::audit;
pub use errors::Fixes;
pub use releases::{release, releases};

/// The data that views are built from.
#[derive(Clone, Copy, Debug)]
pub struct ViewSources<'a> {
    pub state: &'a ClusterState,
    /// What the nodes have last reported to the leader.
    pub fleet: &'a Fleet,
    /// Why operations wait.
    pub report: &'a WaitingReport,
    pub now: Timestamp,
}

impl<'a> ViewSources<'a> {
    /// Builds the planner that judges which of the group's `changes` can be undone.
    pub fn undo_planner(
        &self,
        name: &'a GroupName,
        group: &'a Group,
        changes: &'a [ChangeRecord],
    ) -> UndoPlanner<'a> {
        UndoPlanner::new(self.state, self.fleet, self.now, (name, group), changes)
    }

    /// A time of the cluster's clock, as people's clocks showed it.
    pub fn show_time(&self, at: Timestamp) -> prost_types::Timestamp {
        self.state.wall_time(at).to_proto()
    }

    pub fn waiting_on(&self, waiting: &WaitingOn) -> v1::WaitingOn {
        v1::WaitingOn {
            node: text_or_empty(waiting.node.as_ref()),
            reason: waiting.reason.to_string(),
            since: Some(self.show_time(waiting.since)),
            message: waiting.message.clone(),
        }
    }

    /// What the nodes of the group have last reported.
    pub fn statuses_of(self, group: &'a GroupName) -> impl Iterator<Item = &'a NodeStatus> {
        self.state
            .nodes_of(group)
            .filter_map(move |(node, _)| self.fleet.status(node))
    }

    /// The whole cluster, as `kctl status` shows it.
    pub fn status(&self, cluster: v1::ClusterView) -> v1::StatusView {
        let mut operations: Vec<_> = self
            .state
            .live_operations()
            .map(|operation| self.operation(operation))
            .collect();
        operations.sort_by_key(|operation| operation.created_at.map(|t| (t.seconds, t.nanos)));

        let view = v1::StatusView {
            cluster: Some(cluster),
            nodes: self.nodes_with_indirect_conditions(),
            plugins: self.plugins(),
            operations,
            groups: self.groups(),
            changes: self.latest_changes(),
            attention: Vec::new(),
        };
        v1::StatusView {
            // The problems that need a person are derived from the rest of the view.
            attention: attention::list(&view),
            ..view
        }
    }

    /// All nodes, each with the problems that only the reports of other nodes show: it lacks a
    /// plugin that its database uses, or a data plane gets no configuration.
    fn nodes_with_indirect_conditions(&self) -> Vec<v1::NodeView> {
        let plugins_in_use = in_use::collect_by_database(self);
        let mut data_plane_conditions = data_planes::find_lost_planes(self);
        // Caches the suggested commands, which are the same for all nodes of a group.
        let mut fixes = Fixes::default();
        let mut nodes = Vec::new();
        for id in &self.node_ids() {
            let mut node = self.node_in_list(id, &mut fixes);
            if let Some(status) = self.fleet.status(id) {
                node.conditions
                    .extend(in_use::find_missing(&plugins_in_use, status));
            }
            node.conditions
                .extend(data_plane_conditions.remove(id).unwrap_or_default());
            nodes.push(node);
        }
        nodes
    }
}

pub fn error(failure: &Failure) -> v1::ErrorView {
    v1::ErrorView {
        code: failure.code.to_string(),
        message: failure.message.clone(),
    }
}

/// Protobuf has the empty string in place of `None`.
fn text_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}
