//! Decides which commands get no record in the audit log, from the state before the command.
//!
//! - Commands that only follow from containers joining and leaving. There can be so many that their
//!   records would displace those of what people did.
//! - A retry whose effect is already in the state.

use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;

use crate::state::access::AccessChange;
use crate::state::changes;
use crate::state::command::Command;
use crate::state::model::ClusterState;
use crate::state::operation::NodeVerdict;
use crate::state::{access, maintenance, pruning};

/// Whether the command only follows from an ephemeral node that comes or goes.
pub(super) fn is_due_to_ephemeral_node(state: &ClusterState, command: &Command) -> bool {
    match command {
        Command::ChangeEphemeral { .. } => true,
        // The node registers, is chosen to write Kong's plugin configurations, or has caught up
        // with a removal that it missed.
        Command::RegisterNode { node, .. }
        | Command::AssignApplier { node, .. }
        | Command::AssignConfigApplier { node, .. }
        | Command::ForgetLeftover { node, .. } => state.is_ephemeral(node),
        // An operation tells only newly arrived nodes to act.
        Command::Dispatch {
            operation, nodes, ..
        } => nodes
            .iter()
            .all(|node| has_arrived_during(state, operation, node)),
        // Only newly arrived nodes have finished a step. A failure always gets a record.
        Command::Settle {
            operation,
            verdicts,
            ..
        } => verdicts.iter().all(|(node, verdict)| {
            *verdict == NodeVerdict::Verified && has_arrived_during(state, operation, node)
        }),
        // A node reports `RecordHealed` when it has restored plugin configurations. If the group
        // keeps these in a file on each node, every new node does that once.
        Command::RecordHealed { group, node, .. } => {
            state.is_ephemeral(node) && state.has_configs_in_files(group)
        }
        // An ephemeral node uses its join token.
        Command::ChangeAccess { change, .. } => {
            matches!(**change, AccessChange::RedeemEphemeral { .. })
        }
        _ => false,
    }
}

/// Whether the node is ephemeral and arrived after the operation began. The progress of such nodes
/// gets no records, because an operation that waits for days can meet any number of them.
fn has_arrived_during(state: &ClusterState, operation: &OperationId, node: &NodeId) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    record.ephemeral.is_some()
        && state
            .operations
            .get(operation)
            .is_some_and(|operation| record.joined_at > operation.created_at)
}

/// Whether the command repeats an earlier one. A retry gets the result of the first try and changes
/// nothing.
pub(super) fn is_repeated(state: &ClusterState, command: &Command) -> bool {
    match command {
        Command::StartOperation { operation } => state.requests.contains_key(&operation.request_id),
        Command::StartChange { group, change, .. } => {
            matches!(changes::find_repeated(state, group, change), Ok(Some(_)))
        }
        Command::Intervene { request, .. } => state.requests.contains_key(&request.id),
        // A provisional release was uploaded only for a dry run. A new upload replaces it, and so
        // is no repetition.
        Command::RegisterRelease { release } => state
            .releases
            .get(&release.digest)
            .is_some_and(|stored| !stored.provisional),
        Command::RegisterNode {
            node,
            group,
            nonce,
            boot,
            facts,
        } => {
            // The field that differs most often comes first.
            state.nodes.get(node).is_some_and(|existing| {
                existing.boot == *boot
                    && existing.facts == *facts
                    && existing.nonce == *nonce
                    && existing.group == *group
            })
        }
        Command::Pin {
            group,
            plugin,
            version,
        } => state
            .plugin(group, plugin)
            .is_some_and(|installed| installed.pinned == *version),
        Command::SetConfigs { group, revision } => {
            let revisions = state
                .groups
                .get(group)
                .map(|group| group.configs.revisions.as_slice())
                .unwrap_or_default();
            revisions
                .iter()
                .any(|existing| existing.request == revision.request)
        }
        Command::PruneReleases { releases, .. } => releases
            .keys()
            .all(|digest| !state.releases.contains_key(digest)),
        Command::PruneBatch { record, .. } => {
            matches!(pruning::find_repeated(state, &record.request), Ok(Some(_)))
        }
        Command::AdmitMember { id, .. } => state.members.contains_key(id),
        // The member is leaving or removed already.
        Command::DismissMember { id, .. } => state
            .members
            .get(id)
            .is_some_and(|member| !member.is_wanted()),
        Command::ApproveNode { node, epoch, .. } => state.approved.get(node) == Some(epoch),
        Command::ChangeNode { node, change, .. } => {
            maintenance::is_already_applied(state, node, change)
        }
        Command::ChangeGroup { group, change, .. } => {
            maintenance::is_already_applied_to_group(state, group, change)
        }
        Command::ChangeAccess { change, .. } => access::is_already_applied(state, change),
        _ => false,
    }
}
