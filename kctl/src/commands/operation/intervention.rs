//! `kctl operation pause | resume | promote | retry | excuse | abort`: sends the request to the
//! leader, then follows the operation or prints the next command. The id may also name a batch, the
//! operations that one command started together.

use kctl_client::client::OperationApi;
use kctl_client::output::{prefix_lines, warn};
use kctl_client::progress::description::describe;
use kctl_client::progress::{self, verdict};
use kctl_client::request::choose_request_id;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_install::summary::{Wording, describe_operations};
use kctl_protocol::evidence::describe_rollback;
use kctl_protocol::operation::{NodeResult, Phase, StepKind};
use kctl_protocol::proto::v1::{ExcuseRequest, OperationView, RetryRequest, StepInRequest};

use super::batches;
use crate::cli::{FollowArgs, InterventionArgs};

/// An intervention after which kctl follows the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowedIntervention {
    Resume,
    Promote,
    Retry { failed_only: bool },
    Abort,
}

fn build_request(args: &InterventionArgs) -> CommandOutcome<StepInRequest> {
    Ok(StepInRequest {
        request_id: choose_request_id(&args.request_id)?,
        id: args.name.id.clone(),
        reason: args.change.reason.text.clone(),
        dry_run: args.change.dry_run,
    })
}

pub(crate) async fn pause(ctx: &CommandContext, args: InterventionArgs) -> CommandOutcome {
    let view = ctx
        .client
        .unary(OperationApi::pause, build_request(&args)?)
        .await?;
    let effect = format!("paused; continue: {}", view.label().suggest("resume"));
    print_effect(ctx, &view, &args, &effect)
}

/// Lets the operation continue without `node`.
pub(crate) async fn excuse(
    ctx: &CommandContext,
    args: InterventionArgs,
    node: String,
) -> CommandOutcome {
    let message = ExcuseRequest {
        step_in: Some(build_request(&args)?),
        node: node.clone(),
    };
    let view = ctx.client.unary(OperationApi::excuse, message).await?;
    if may_serve_release(&view, &node) {
        warn([format!(
            "{node} may still serve {} {}; if that harms clients, take the node out of its load balancer",
            view.plugins.join(", "),
            view.version
        )]);
    }
    let next = if view.phase == Phase::Paused {
        format!("; continue: {}", view.label().suggest("resume"))
    } else {
        String::new()
    };
    let effect = format!("continues without {node}{next}");
    print_effect(ctx, &view, &args, &effect)
}

/// Whether the node was told to load the release, and has not been seen to roll it back.
fn may_serve_release(view: &OperationView, node: &str) -> bool {
    let entries_of = |kind: StepKind| {
        let steps = view
            .steps
            .iter()
            .filter(move |step| step.name == kind.as_str());
        steps
            .flat_map(|step| &step.nodes)
            .filter(|entry| entry.node == node)
    };
    entries_of(StepKind::Enable).any(|entry| entry.started_at.is_some())
        && !entries_of(StepKind::Restore).any(|entry| entry.status == NodeResult::Verified)
}

/// The user named a batch, and `view` is the first of its operations.
fn names_batch(view: &OperationView, args: &InterventionArgs) -> bool {
    view.batch == args.name.id
}

fn print_effect(
    ctx: &CommandContext,
    view: &OperationView,
    args: &InterventionArgs,
    effect: &str,
) -> CommandOutcome {
    let label = view.label();
    ctx.printer.print_value(view, &label.to_argument(), || {
        if args.change.dry_run {
            describe(&ctx.printer, view)
        } else {
            format!("{label} {effect}\n")
        }
    })
}

/// Sends the intervention and follows the operation. An abort succeeds if the operation ends as
/// `Aborted`, and no configuration was lost.
pub(crate) async fn follow(
    ctx: &CommandContext,
    args: FollowArgs,
    action: FollowedIntervention,
) -> CommandOutcome {
    let step_in = build_request(&args.intervention)?;
    let client = &ctx.client;
    let view = match action {
        FollowedIntervention::Resume => client.unary(OperationApi::resume, step_in).await?,
        FollowedIntervention::Promote => client.unary(OperationApi::promote, step_in).await?,
        FollowedIntervention::Retry { failed_only } => {
            let request = RetryRequest {
                step_in: Some(step_in),
                failed_only,
            };
            client.unary(OperationApi::retry, request).await?
        }
        FollowedIntervention::Abort => client.unary(OperationApi::abort, step_in).await?,
    };
    if args.detach || args.intervention.change.dry_run {
        let effect = match action {
            FollowedIntervention::Resume => "continues",
            FollowedIntervention::Promote => "promoted",
            FollowedIntervention::Retry { .. } => "is retried",
            FollowedIntervention::Abort => "called off",
        };
        return print_effect(ctx, &view, &args.intervention, effect);
    }

    let views = if names_batch(&view, &args.intervention) {
        batches::fetch_batch(ctx, &view.batch).await?
    } else {
        vec![view]
    };
    let views = progress::follow_all(
        client,
        &views,
        args.progress,
        args.timeout,
        progress::is_done,
    )
    .await?;
    let mut text = describe_operations(ctx, &views, &[], Wording::default()).await;
    // `refused` has the plugin's configurations that Kong would not take back.
    let is_restored = views
        .iter()
        .all(|view| view.phase == Phase::Aborted && view.refused.is_empty());
    let has_aborted_cleanly = action == FollowedIntervention::Abort && is_restored;
    if has_aborted_cleanly {
        text = prefix_lines("↺ ", views.iter().map(describe_abort));
    }
    batches::show_as(ctx, &args.intervention.name.id, &views, || text)?;
    super::mention_other_steps(ctx, &views).await;
    if has_aborted_cleanly {
        return Ok(());
    }
    verdict::ensure_all_succeeded(&ctx.client, &views)
}

fn describe_abort(view: &OperationView) -> String {
    let plugins = view.plugins.join(" ");
    describe_rollback(view)
        .unwrap_or_else(|| format!("Called off the {} of {plugins}.", view.verb()))
}
