//! `kctl node reconcile`: asks agents to retry what failed on their nodes.

use kctl_client::client::NodeApi;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::ReconcileRequest;

use super::print_result;
use crate::cli::NodesArgs;

pub(crate) async fn run(ctx: &CommandContext, args: NodesArgs) -> CommandOutcome {
    let request = ReconcileRequest {
        nodes: args.nodes,
        reason: args.change.reason.text,
        dry_run: args.change.dry_run,
    };
    let response = ctx.client.unary(NodeApi::reconcile, request).await?;
    print_result(
        ctx,
        &response,
        args.change.dry_run,
        "asked to retry what failed; kctl node get shows the result",
    )
}
