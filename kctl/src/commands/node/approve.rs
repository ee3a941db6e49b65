//! `kctl node approve`: accepts nodes that the cluster rejects, for example after it was restored
//! from a backup.

use kctl_client::client::NodeApi;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::ApproveRequest;

use crate::cli::ApproveArgs;

pub(crate) async fn run(ctx: &CommandContext, args: ApproveArgs) -> CommandOutcome {
    let has_names = !args.nodes.is_empty();
    let has_both_or_neither = has_names == args.all_nodes;
    if has_both_or_neither {
        let fault = Fault::new(Code::TARGET_REQUIRED, "no nodes to approve were named")
            .hint("kctl node approve NODE, or --all-nodes");
        return Err(CliError::Usage(fault));
    }
    let request = ApproveRequest {
        nodes: args.nodes,
        all_nodes: args.all_nodes,
        reason: args.reason.text,
        dry_run: args.dry_run,
    };
    let response = ctx.client.unary(NodeApi::approve, request).await?;
    let result = if args.dry_run {
        "would be accepted by this cluster"
    } else {
        "is accepted by this cluster"
    };
    ctx.printer
        .print_value(&response, "nodes", || match response.nodes.as_slice() {
            [] => "✔ no node waits for approval\n".into(),
            nodes => nodes
                .iter()
                .map(|node| format!("✔ {node} {result}; nothing on the node changes\n"))
                .collect(),
        })
}
