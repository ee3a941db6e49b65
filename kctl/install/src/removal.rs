//! Follows removals that the leader has started, and words their result.

use kctl_client::options::{FlowArgs, TargetArgs};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{BatchAccepted, OperationAccepted};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::batch;
use crate::summary::{self, Wording};

/// Follows removals that all have an operation, and prints their results.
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

/// `note` says why there is nothing to do, if that is the case.
pub fn word_result(names: &[String], target: &TargetArgs, note: &str) -> Wording {
    // A cluster with older members cannot undo several plugins at once.
    let older_undo = names
        .first()
        .map(|name| target.add_to(SuggestedCommand::new("plugin undo").arg(name)));
    Wording {
        unchanged: summary::indent_note(note),
        title: None,
        older_undo,
    }
}
