//! `kctl plugin pin | unpin`: fixes the version of a plugin in a group, or frees it again.

use kctl_shared::proto::v1::PinRequest;

use crate::cli::PinArgs;
use crate::client::PluginApi;
use crate::command_context::CommandContext;
use crate::fail::Outcome;

pub async fn pin(
    ctx: &CommandContext,
    args: PinArgs,
    version: Option<String>,
    unpin: bool,
) -> Outcome {
    let request = PinRequest {
        name: args.plugin.name,
        group: args.plugin.group,
        version: version.unwrap_or_default(),
        unpin,
        dry_run: args.dry_run,
    };
    let view = ctx.client.unary(PluginApi::pin, request).await?;
    ctx.printer
        .one(&view, &format!("plugin/{}", view.name), || {
            let would = if args.dry_run { "would be" } else { "is" };
            if view.pinned.is_empty() {
                format!("✔ {} {would} unpinned.\n", view.name)
            } else {
                format!("✔ {} {would} pinned to {}.\n", view.name, view.pinned)
            }
        })
}
