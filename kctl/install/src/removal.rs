//! Follows removals that the leader has started, and words their result.

use kctl_client::options::FlowArgs;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{BatchAccepted, OperationAccepted};

use crate::batch;
use crate::summary::{self, Wording};

/// Follows the removals and prints their results. Each answer must have started an operation.
pub async fn follow_started(
    ctx: &CommandContext,
    answers: Vec<OperationAccepted>,
    flow: &FlowArgs,
) -> CommandOutcome {
    let (accepted, names) = batch::collect_started(answers);
    follow_batch(ctx, accepted, &names, flow).await
}

pub async fn follow_batch(
    ctx: &CommandContext,
    accepted: BatchAccepted,
    names: &[String],
    flow: &FlowArgs,
) -> CommandOutcome {
    batch::finish(ctx, accepted, flow, names, word_result("")).await
}

/// The texts for the result of a removal. `note` is printed if the leader had nothing to remove.
pub fn word_result(note: &str) -> Wording {
    Wording {
        unchanged: summary::indent_note(note),
        title: None,
    }
}
