//! Turns the state of a backup into the first state of a new cluster.
//!
//! The new cluster has another epoch, the number that identifies a cluster. So an agent follows it
//! only after `kctl node approve`, which names the former epoch in the node's spec. If a node's
//! plugins differ from the restored state, its agent keeps them until there is a new decision.
//! Tokens need an approval too.

use std::collections::BTreeMap;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;

use super::audit::{AuditDraft, CONTROL_PLANE};
use super::command::LogStamp;
use super::members::{Member, MemberAddress, MemberState};
use super::model::ClusterState;
use super::operation::Phase;
use super::{changes, lifecycle};

const REASON: &str = "the cluster was restored from a backup";

impl ClusterState {
    /// Whether the cluster was restored, and knows of the plugin only what the backup said.
    pub fn is_plugin_from_backup(&self, group: &GroupName, plugin: &PluginName) -> bool {
        let group = self.groups.get(group);
        let newest = group.and_then(|group| group.history.get(plugin)?.last());
        self.restored_clock
            .is_some_and(|clock| newest.is_none_or(|revision| revision.at <= clock))
    }
}

/// Sets the new epoch and members, and aborts all running operations: the nodes have moved on since
/// the backup, so its old decisions must not be carried out. Returns the aborted operations.
pub fn restore_from_backup(
    state: &mut ClusterState,
    at: LogStamp,
    epoch: u64,
    members: &BTreeMap<u64, MemberAddress>,
    backup_index: u64,
) -> Vec<OperationId> {
    let former_epoch = state.epoch;
    let running_operations: Vec<OperationId> = state
        .live_operations()
        .map(|operation| operation.id.clone())
        .collect();
    let mut running_changes = Vec::new();
    for (name, group) in &state.groups {
        for change in &group.changes {
            if changes::progress::is_running(state, group, change) {
                running_changes.push((name.clone(), change.number));
            }
        }
    }
    for id in &running_operations {
        if let Some(operation) = state.operations.get_mut(id) {
            operation.interventions.pause = None;
            operation.error = Some(Failure::new(Code::RESTORED, REASON));
        }
        lifecycle::end(state, at, id, Phase::Aborted);
    }

    // Commands with several steps, such as `kctl apply`, start no further ones.
    for (name, number) in running_changes {
        let group = state.groups.get_mut(&name);
        if let Some(change) = group.and_then(|group| changes::find_mut(group, number)) {
            changes::give_up(change, Fault::new(Code::RESTORED, REASON));
        }
    }

    // Former members stay in the state as removed, so that their ids are not reused.
    for member in state.members.values_mut() {
        member.standing = MemberState::Removed;
    }
    for (id, address) in members {
        let founder = Member {
            address: address.clone(),
            standing: MemberState::Voter,
        };
        state.members.insert(*id, founder);
    }

    state.epoch = epoch;
    state.mark_specs_changed(at);
    // Approvals for nodes to move were given for the former epoch.
    state.approved.clear();
    state.restored_clock = Some(state.clock);
    // The leader then finds no administrator's token that is valid, and creates one.
    for token in state.access.tokens.values_mut() {
        token.restored = true;
    }

    // Kong's configurations may be newer than the backup. Until a person decides, agents only
    // compare them.
    for configs in state.groups.values_mut().map(|group| &mut group.configs) {
        configs.heal = false;
        configs.applier = None;
        configs.end_watches(..configs.revisions.len(), REASON);
        if let Some(newest) = configs.revisions.last_mut() {
            // Mark the revision as applied, so that no agent writes it.
            newest.applied.get_or_insert_default();
        }
    }

    let draft = AuditDraft {
        verb: "cluster.restore",
        detail: format!("of epoch {former_epoch}, up to log index {backup_index}"),
        ..AuditDraft::default()
    };
    let at = state.wall_stamp(at);
    state.audit.append(at, CONTROL_PLANE, draft);
    running_operations
}
