//! `kctl node approve`: accepts nodes and tokens that the cluster rejects, for example after it was
//! restored from a backup.

use kctl_client::client::NodeApi;
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::ApproveRequest;

use crate::cli::ApproveArgs;

/// As in the output of `kctl auth token list -o name`. No name of a node has a slash.
const TOKEN_PREFIX: &str = "token/";

pub(crate) async fn run(ctx: &CommandContext, args: ApproveArgs) -> CommandOutcome {
    let mut nodes = args.nodes;
    let tokens = nodes.extract_if(.., |name| name.starts_with(TOKEN_PREFIX));
    let tokens = Vec::from_iter(tokens.map(|name| name.trim_prefix(TOKEN_PREFIX).to_owned()));
    let has_both = args.all_nodes && !nodes.is_empty();
    let has_nothing = !args.all_nodes && nodes.is_empty() && tokens.is_empty();
    if has_both || has_nothing {
        let fault = Fault::new(Code::TARGET_REQUIRED, "no nodes to approve were named")
            .hint("kctl node approve NODE, or --all-nodes");
        return Err(CliError::Usage(fault));
    }
    let request = ApproveRequest {
        nodes,
        all_nodes: args.all_nodes,
        reason: args.reason.text,
        dry_run: args.dry_run,
        tokens,
    };
    let response = ctx.client.unary(NodeApi::approve, request).await?;
    let result = if args.dry_run {
        "would be accepted by this cluster"
    } else {
        "is accepted by this cluster"
    };
    let mut text = String::new();
    for node in &response.nodes {
        text += &format!("✔ {node} {result}; nothing on the node changes\n");
    }
    for id in &response.tokens {
        text += &format!("✔ {TOKEN_PREFIX}{id} {result}\n");
    }
    if text.is_empty() {
        text += "✔ no node waits for approval\n";
    }
    text.extend(response.followed.iter().map(|line| format!("✔ {line}\n")));
    text.extend(response.warnings.iter().map(|line| format!("▲ {line}\n")));
    ctx.printer.print_value(&response, "nodes", || text)
}
