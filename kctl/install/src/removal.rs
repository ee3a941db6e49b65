//! Follows removals that the leader has started, and words their result.

use kctl_client::options::{FlowArgs, TargetArgs};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{BatchAccepted, OperationAccepted};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::batch;
use crate::summary::{self, Wording};

/// Follows the removals and prints their results. Each answer must have started an operation.
pub async fn follow_started(
    ctx: &CommandContext,
    answers: Vec<OperationAccepted>,
    target: &TargetArgs,
    flow: &FlowArgs,
) -> CommandOutcome {
    let (accepted, names) = batch::collect_started(answers);
    follow_batch(ctx, accepted, &names, target, flow).await
}

pub async fn follow_batch(
    ctx: &CommandContext,
    accepted: BatchAccepted,
    names: &[String],
    target: &TargetArgs,
    flow: &FlowArgs,
) -> CommandOutcome {
    batch::finish(ctx, accepted, flow, names, word_result(names, target, "")).await
}

/// The texts for the result of a removal. `note` is printed if the leader had nothing to remove.
pub fn word_result(names: &[String], target: &TargetArgs, note: &str) -> Wording {
    // A cluster with older members has no `kctl undo`. Its `plugin undo` takes only one plugin, so
    // suggest it for the first.
    let older_undo = names
        .first()
        .map(|name| target.add_to(SuggestedCommand::new("plugin undo").arg(name)));
    Wording {
        unchanged: summary::indent_note(note),
        title: None,
        older_undo,
    }
}
