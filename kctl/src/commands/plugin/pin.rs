//! `kctl plugin pin | unpin`: fixes the version of a plugin in a group, or frees it again.

use kctl_client::client::PluginApi;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::PinRequest;

use crate::cli::PinArgs;

pub(crate) async fn pin(
    ctx: &CommandContext,
    args: PinArgs,
    version: Option<String>,
) -> CommandOutcome {
    let request = PinRequest {
        version: version.unwrap_or_default(),
        ..build_request(args)
    };
    send(ctx, request).await
}

pub(crate) async fn unpin(ctx: &CommandContext, args: PinArgs) -> CommandOutcome {
    let request = PinRequest {
        unpin: true,
        ..build_request(args)
    };
    send(ctx, request).await
}

fn build_request(args: PinArgs) -> PinRequest {
    PinRequest {
        name: args.plugin.name,
        group: args.plugin.group,
        dry_run: args.dry_run,
        ..PinRequest::default()
    }
}

async fn send(ctx: &CommandContext, request: PinRequest) -> CommandOutcome {
    let verb = if request.dry_run { "would be" } else { "is" };
    let view = ctx.client.unary(PluginApi::pin, request).await?;
    ctx.printer
        .print_value(&view, &format!("plugin/{}", view.name), || {
            if view.pinned.is_empty() {
                format!("✔ {} {verb} unpinned.\n", view.name)
            } else {
                format!("✔ {} {verb} pinned to {}.\n", view.name, view.pinned)
            }
        })
}
