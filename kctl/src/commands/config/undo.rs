//! `kctl config undo`: restores an earlier revision of a group's plugin configurations.

use kctl_apply::follow::{NO_NEW_REVISION, wait_and_print};
use kctl_apply::report::DiffOutput;
use kctl_client::client::ConfigApi;
use kctl_client::progress::show_plan;
use kctl_client::request::choose_request_id;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::UndoConfigsRequest;

use crate::cli::ConfigUndoArgs;

pub(crate) async fn run(ctx: &CommandContext, args: ConfigUndoArgs) -> CommandOutcome {
    let request = UndoConfigsRequest {
        group: args.group.group.clone(),
        // Zero asks to take back only the newest revision.
        to: args.to.unwrap_or_default(),
        request_id: choose_request_id(&args.flow.request_id)?,
        reason: args.flow.reason.clone(),
        dry_run: args.flow.dry_run,
        overwrite: args.overwrite,
        max_watch_ms: args.limit.max_watch_ms,
    };
    let accepted = ctx.client.unary(ConfigApi::undo, request).await?;
    let report = DiffOutput::new(accepted.comparison.unwrap_or_default(), None);
    report.show_warnings(args.flow.progress);
    if accepted.revision != NO_NEW_REVISION {
        show_plan(args.flow.progress, report.list_briefly());
    }
    let group = &args.group.group;
    wait_and_print(ctx, group, accepted.revision, report, &args.flow).await
}
