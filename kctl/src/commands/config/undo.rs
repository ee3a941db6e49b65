//! `kctl config undo`: restores an earlier revision of a group's plugin configurations.

use kctl_protocol::level::Level;
use kctl_protocol::proto::v1::UndoConfigsRequest;

use super::follow::{NO_NEW_REVISION, wait_and_print};
use super::report::DiffOutput;
use crate::cli::ConfigUndoArgs;
use crate::client::ConfigApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::progress::{show_log_note, show_plan, show_warnings};
use crate::request::{choose_request_id, read_max_watch};

pub(crate) async fn run(ctx: &CommandContext, args: ConfigUndoArgs) -> Outcome {
    if args.overwrite {
        ctx.client
            .require_level(Level::SEVEN, "--overwrite")
            .await?;
    }
    let request = UndoConfigsRequest {
        group: args.group.group.clone(),
        to: args.to.unwrap_or_default(),
        request_id: choose_request_id(&args.flow.request_id)?,
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
        overwrite: args.overwrite,
        max_watch_ms: read_max_watch(ctx, args.limit).await?,
    };
    let accepted = ctx.client.unary(ConfigApi::undo, request).await?;
    let report = DiffOutput::new(accepted.comparison.unwrap_or_default(), None);
    show_warnings(args.flow.progress, &report.warnings);
    show_log_note(args.flow.progress, &report.log_note);
    if accepted.revision != NO_NEW_REVISION {
        show_plan(args.flow.progress, report.list_briefly());
    }
    wait_and_print(
        ctx,
        &args.group.group,
        accepted.revision,
        report,
        &args.flow,
    )
    .await
}
