//! The extra checks at the end of a wave in which nodes have dropped a plugin.
//!
//! A new scan of Kong must find no configuration of the plugin at two points of a removal: before
//! nodes without an Admin API drop it, and before its files are deleted. At the second point, all
//! old workers that may use those files must have exited too.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::codes::Code;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::NodeId;
use kctl_protocol::plural;
use kctl_protocol::time::Timestamp;
use kctl_state::state::fence;
use kctl_state::state::operation::{OperationStep, StepKind};

use crate::detach;
use crate::fleet::Liveness;
use crate::round::PlanningRound;
use crate::waiting::WaitingOn;

/// Returns what a wave of a removal waits for besides its nodes' verdicts.
pub(crate) fn check_removal_barrier(
    round: &PlanningRound<'_>,
    step: &OperationStep,
) -> Vec<WaitingOn> {
    let operation = round.operation;
    let needs_scan = fence::required_scan(round.state, operation, operation.cursor).is_some();
    if !needs_scan {
        return Vec::new();
    }

    let since = step.last_verdict_at().unwrap_or_default();
    if let Some(waiting) = detach::check_final_scan(round, since)
        && !Mutant::SkipFinalScan.is_planted()
    {
        return vec![waiting];
    }

    let next_step = operation.steps.get(operation.cursor + 1);
    let deletes_files_next = next_step.is_some_and(|next| next.kind == StepKind::Purge);
    if !deletes_files_next {
        return Vec::new();
    }
    operation
        .dispatched_nodes(&[StepKind::Disable])
        .iter()
        .filter(|node| !operation.is_excused(node))
        // A node that has gone cannot be asked any more.
        .filter(|node| round.state.nodes.contains_key(*node) && !operation.has_departed(node))
        .filter_map(|node| check_old_workers(round, node, since))
        .collect()
}

/// Returns the wait for a node that may still have workers with the plugin.
fn check_old_workers(
    round: &PlanningRound<'_>,
    node: &NodeId,
    since: Timestamp,
) -> Option<WaitingOn> {
    let plugin = round
        .current_report(node)
        .and_then(|report| report.status.plugins.get(&round.operation.plugin));
    let message = match plugin.map(|plugin| plugin.old_workers) {
        Some(0) => return None,
        Some(_) if Mutant::OldWorkersIgnored.is_planted() => return None,
        Some(count) => {
            let workers = plural::count(count, "old worker");
            let run = plural::verb(count, "run");
            format!("{workers} of Kong still {run} on {node}")
        }
        None => format!("{node} has not reported its old workers yet"),
    };
    let reason = if round.fleet.liveness(node, round.now) == Liveness::Live {
        Code::OLD_WORKERS
    } else {
        Code::AGENT_UNREACHABLE
    };
    Some(WaitingOn::new(Some(node), reason, message, since))
}
