//! Follows a change that the leader runs, step by step. A step starts operations, or writes a
//! revision of the group's plugin configurations.
//!
//! [`wait_for_step`] returns once a step has started. Its operations or its revision then show
//! their own progress, and [`outcome`] says what is missing. Every call finds the current leader
//! anew.

use kctl_apply::follow::result::RevisionResult;
use kctl_client::options::FlowArgs;
use kctl_client::progress::interrupt::until_ctrl_c;
use kctl_client::progress::steps::{wait_for_end, wait_for_step};
use kctl_client::progress::{outcome, verdict};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::operation::follow_operations;
use kctl_install::summary::add_operations;
use kctl_protocol::proto::v1::{ChangeView, OperationView};
use kctl_protocol::report::change::Achievement;

/// A change, and the results of its steps.
#[derive(Default)]
pub struct Followed {
    pub change: ChangeView,
    pub operations: Vec<OperationView>,
    revisions: Vec<RevisionResult>,
    /// What the steps have done, for the final sentence.
    pub done: Achievement,
}

/// Shows the progress of every step on standard error, until the change has ended.
///
/// # Errors
/// `Unfinished` after `--timeout`, `Interrupted` after Ctrl-C (the change goes on), or a fault.
pub(crate) async fn follow(
    ctx: &CommandContext,
    change: &ChangeView,
    flow: &FlowArgs,
) -> CommandOutcome<Followed> {
    let mut followed = Followed {
        change: change.clone(),
        ..Followed::default()
    };
    let result = until_ctrl_c(ctx, follow_steps(ctx, &mut followed, flow)).await;
    if result.is_err() {
        outcome::print_remainder(ctx, &followed.change);
    }
    result.map(|()| followed)
}

async fn follow_steps(
    ctx: &CommandContext,
    followed: &mut Followed,
    flow: &FlowArgs,
) -> CommandOutcome {
    for index in 0..followed.change.steps.len() {
        // `None` means that the change has stopped before this step.
        let Some(step) = wait_for_step(ctx, &mut followed.change, index, flow).await? else {
            break;
        };
        if let Some(revision) = step.revision {
            let group = &followed.change.group;
            let result = RevisionResult::wait(ctx, group, revision, flow).await?;
            result.add_to(&mut followed.done);
            followed.revisions.push(result);
        }
        let operations = follow_operations(ctx, &step.operations, flow).await?;
        add_operations(&mut followed.done, &operations, &step.operations);
        followed.operations.extend(operations);
    }
    wait_for_end(ctx, &mut followed.change, flow).await
}

/// Fails unless the whole change is in effect, after explaining that on standard error.
pub fn ensure_succeeded(ctx: &CommandContext, followed: &Followed) -> CommandOutcome {
    let mut result = verdict::ensure_all_succeeded(&ctx.client, &followed.operations);
    for revision in &followed.revisions {
        result = result.and(revision.ensure_succeeded());
    }
    outcome::print_remainder(ctx, &followed.change);
    outcome::ensure_change_succeeded(&followed.change).and(result)
}
