//! Lets an install go on without a node whose Kong is down, once the release is in place for its next start.
//!
//! Waiting would keep the fix from the later waves, and the deadline would roll it back. The node counts as excused, so
//! the operation ends as partial. Its agent proves the release when Kong runs.

use kctl_shared::codes::Code;
use kctl_shared::spec::PluginStatus;
use kctl_shared::time::Timestamp;

use super::PlanningRound;
use crate::state::operation::{OperationKind, Step, StepKind, Verdict};

/// How long an operation waits for the first such Kong, which its supervisor may be restarting.
const RESTART_MS: u64 = 5_000;

/// Whether the step ends without the node that was dispatched at `since` and gave `answer`.
pub(crate) fn is_deferred(
    round: &PlanningRound<'_>,
    step: &Step,
    answer: &PluginStatus,
    since: Timestamp,
) -> bool {
    let operation = round.operation;
    let Some(waiting) = answer
        .waiting
        .as_ref()
        .filter(|_| operation.kind != OperationKind::Remove)
    else {
        return false;
    };
    let has_waited = || {
        let mut entries = operation.steps.iter().flat_map(Step::entries);
        round.now.since(since) > RESTART_MS
            || entries.any(|(_, entry)| entry.verdict == Some(Verdict::Excused))
    };
    match (step.kind, &waiting.code) {
        (StepKind::Enable, Code::AWAITS_START) => has_waited(),
        (StepKind::Restore | StepKind::Unstage, Code::AWAITS_START | Code::FIX_KEPT) => true,
        _ => false,
    }
}
