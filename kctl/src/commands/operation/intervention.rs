//! `pause | resume | promote | retry | excuse | abort`: sends the request to the leader, then follows the operation or
//! prints the next command.

use kctl_shared::operation::Phase;
use kctl_shared::proto::v1::{ExcuseRequest, OperationView, RetryRequest, StepInRequest};
use kctl_shared::word_enum;

use super::{batches, describe};
use crate::cli::{FollowArgs, InterventionArgs};
use crate::client::OperationApi;
use crate::commands::CommandContext;
use crate::commands::change::parse_request_id;
use crate::fail::Outcome;
use crate::progress;

word_enum! {
    /// What an intervention that kctl follows does to the operation.
    enum Effect {
        Continues = "continues",
        Promoted = "promoted",
        Retried = "is retried",
        CalledOff = "called off",
    }
}

fn request(args: &InterventionArgs) -> Outcome<StepInRequest> {
    Ok(StepInRequest {
        request_id: parse_request_id(args.request_id.as_deref())?,
        id: args.id.clone(),
        reason: args.why.reason.text.clone(),
        dry_run: args.why.dry_run,
    })
}

pub async fn pause(ctx: &CommandContext, args: InterventionArgs) -> Outcome {
    let view = ctx.client.unary(OperationApi::pause, request(&args)?).await?;
    told(ctx, &view, &args, &format!("paused; continue: kctl operation resume {}", args.id))
}

pub async fn excuse(ctx: &CommandContext, args: InterventionArgs, node: String) -> Outcome {
    let message = ExcuseRequest { step_in: Some(request(&args)?), node: node.clone() };
    let view = ctx.client.unary(OperationApi::excuse, message).await?;
    let next = if view.phase == Phase::Paused {
        format!("; continue: kctl operation resume {}", args.id)
    } else {
        String::new()
    };
    told(ctx, &view, &args, &format!("continues without {node}{next}"))
}

pub async fn resume(ctx: &CommandContext, args: FollowArgs) -> Outcome {
    let view = ctx.client.unary(OperationApi::resume, request(&args.step_in)?).await?;
    follow(ctx, view, &args, Effect::Continues).await
}

pub async fn promote(ctx: &CommandContext, args: FollowArgs) -> Outcome {
    let view = ctx.client.unary(OperationApi::promote, request(&args.step_in)?).await?;
    follow(ctx, view, &args, Effect::Promoted).await
}

pub async fn retry(ctx: &CommandContext, args: FollowArgs, failed_only: bool) -> Outcome {
    let message = RetryRequest { step_in: Some(request(&args.step_in)?), failed_only };
    let view = ctx.client.unary(OperationApi::retry, message).await?;
    follow(ctx, view, &args, Effect::Retried).await
}

/// Aborts an operation. Succeeds when everything is as it was before the operation.
pub async fn abort(ctx: &CommandContext, args: FollowArgs) -> Outcome {
    let view = ctx.client.unary(OperationApi::abort, request(&args.step_in)?).await?;
    follow(ctx, view, &args, Effect::CalledOff).await
}

/// The user named a batch, and `view` is the first of its operations.
fn is_of_batch(view: &OperationView, args: &InterventionArgs) -> bool {
    view.batch == args.id
}

fn told(ctx: &CommandContext, view: &OperationView, args: &InterventionArgs, what: &str) -> Outcome {
    ctx.printer.one(view, &view.id, || {
        let named = if is_of_batch(view, args) { "batch" } else { "operation" };
        if args.why.dry_run { describe(&ctx.printer, view) } else { format!("{named} {} {what}\n", args.id) }
    })
}

async fn follow(ctx: &CommandContext, view: OperationView, args: &FollowArgs, effect: Effect) -> Outcome {
    if args.detach || args.step_in.why.dry_run {
        return told(ctx, &view, &args.step_in, effect.as_str());
    }
    let views = if is_of_batch(&view, &args.step_in) {
        batches::of_batch(ctx, &view.batch).await?
    } else {
        vec![view]
    };
    let views = batches::follow(ctx, &views, args.progress, args.timeout, progress::is_done).await?;
    batches::show(ctx, &args.step_in.id, &views)?;
    if effect == Effect::CalledOff && views.iter().all(|view| view.phase == Phase::Aborted) {
        return Ok(());
    }
    progress::verdicts(&views)
}
