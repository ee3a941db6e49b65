//! Lets an install go on without a node whose Kong is down, once the release is in place for its
//! next start.
//!
//! The release may be the fix for what took Kong down. Waiting would keep it from the later waves,
//! and the deadline would roll it back. The node counts as excused, so the operation ends as
//! partial. Its agent proves the release when Kong runs.

use kctl_core::state::operation::{OperationKind, Step, StepKind, Verdict};
use kctl_shared::codes::Code;
use kctl_shared::spec::PluginStatus;
use kctl_shared::time::Timestamp;

use super::round::PlanningRound;

/// How long an operation waits for the first such Kong, which its supervisor may be restarting.
const RESTART_MS: u64 = 5_000;

/// Whether the step ends without the node whose agent reports `answer` about the plugin.
pub(crate) fn is_deferred(
    round: &PlanningRound<'_>,
    step: &Step,
    answer: &PluginStatus,
    dispatched_at: Timestamp,
) -> bool {
    let operation = round.operation;
    if operation.kind == OperationKind::Remove {
        return false;
    }
    let Some(waiting) = &answer.waiting else {
        return false;
    };

    match (step.kind, &waiting.code) {
        (StepKind::Enable, Code::AWAITS_START) => {
            // Once the operation has gone on without one node, it waits for no further restart.
            let mut entries = operation.steps.iter().flat_map(Step::entries);
            round.now.since(dispatched_at) > RESTART_MS
                || entries.any(|(_, entry)| entry.verdict == Some(Verdict::Excused))
        }
        // A rollback does not wait for a Kong that is down, nor for one that needs the new release.
        (StepKind::Restore | StepKind::Unstage, Code::AWAITS_START | Code::FIX_KEPT) => true,
        _ => false,
    }
}
