//! Decides whether an operation is stalled, for the metrics and the webhook.

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::OperationView;
use kctl_shared::time::Timestamp;

/// Whether the operation waits for something that ends by itself: a bake, a maintenance window, or another operation of its
/// batch, which has its own reason.
pub fn waits_as_planned(operation: &OperationView) -> bool {
    let is_planned = |reason| {
        matches!(
            Code::parse(reason),
            Code::BAKING | Code::WINDOW_CLOSED | Code::BATCH_BEHIND
        )
    };
    operation
        .waiting_on
        .iter()
        .any(|wait| is_planned(&wait.reason))
}

/// The time of the operation's last progress, if it waits and that is not planned. The time comes from the replicated state,
/// so it is the same under every leader.
pub fn since(operation: &OperationView) -> Option<Timestamp> {
    if operation.waiting_on.is_empty() || waits_as_planned(operation) {
        return None;
    }

    let steps = operation
        .steps
        .iter()
        .flat_map(|step| [step.started_at, step.finished_at]);
    let nodes = operation
        .steps
        .iter()
        .flat_map(|step| &step.nodes)
        .flat_map(|n| [n.started_at, n.finished_at]);
    let notes = operation.notes.iter().map(|note| note.created_at);
    let times = steps
        .chain(nodes)
        .chain(notes)
        .chain([operation.created_at])
        .flatten();
    let last = times
        .map(|time| time.seconds * 1000 + i64::from(time.nanos / 1_000_000))
        .max()?;
    u64::try_from(last).ok().map(Timestamp)
}
