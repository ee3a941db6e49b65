//! Decides whether an operation is stalled, for the metrics and the webhook.

use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::OperationView;
use kctl_protocol::time::Timestamp;

/// Whether the operation waits for something that ends by itself: the watch of traffic after a wave
/// (`BAKING`), a maintenance window, or another operation of its batch, which is judged on its own.
pub fn waits_as_planned(operation: &OperationView) -> bool {
    operation.waiting_on.iter().any(|wait| {
        matches!(
            Code::parse(&wait.reason),
            Code::BAKING | Code::WINDOW_CLOSED | Code::BATCH_BEHIND
        )
    })
}

/// The time of the operation's last progress, if it waits and that is not planned. The time comes
/// from the replicated state, so it is the same under every leader.
pub fn stalled_since(operation: &OperationView) -> Option<Timestamp> {
    if operation.waiting_on.is_empty() || waits_as_planned(operation) {
        return None;
    }

    let step_times = operation
        .steps
        .iter()
        .flat_map(|step| [step.started_at, step.finished_at]);
    let node_times = operation
        .steps
        .iter()
        .flat_map(|step| &step.nodes)
        .flat_map(|node| [node.started_at, node.finished_at]);
    let note_times = operation.notes.iter().map(|note| note.created_at);
    let times = step_times
        .chain(node_times)
        .chain(note_times)
        .chain([operation.created_at])
        .flatten();
    let latest_ms = times
        .map(|time| time.seconds * 1000 + i64::from(time.nanos / 1_000_000))
        .max()?;
    u64::try_from(latest_ms).ok().map(Timestamp)
}
