//! `kctl node list`: shows every node with its Kong and its plugins.

use kctl_shared::attention::would_restart;
use kctl_shared::proto::v1::NodeView;
use kctl_shared::reach::state_on;

use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::{Table, build_table, or_dash, sort_naturally, symbol, with_symbol};
use crate::query::all_nodes;

pub async fn run(ctx: &CommandContext) -> Outcome {
    let nodes = all_nodes(ctx).await?;
    ctx.printer.print_list(
        &nodes,
        |node| format!("node/{}", node.id),
        |_| node_table(sort_naturally(&nodes, |node| &node.id)),
    )
}

pub fn node_table<'a>(nodes: impl IntoIterator<Item = &'a NodeView>) -> Table {
    let row = |node: &NodeView| {
        let plugins: Vec<_> = node
            .plugins
            .iter()
            .map(|p| format!("{} {} {}", symbol(state_on(node, p)), p.name, p.version))
            .collect();
        vec![
            node.id.clone(),
            node.group.clone(),
            with_symbol(&node.state),
            format!("{} {}", node.kong_version, node.kong_state),
            match (would_restart(node), node.ready) {
                (false, _) => "✖ would not restart",
                (true, true) => "yes",
                (true, false) => "no",
            }
            .into(),
            or_dash(&node.agent_version),
            plugins.join(", "),
        ]
    };
    build_table(
        &[
            "NODE", "GROUP", "STATE", "KONG", "READY", "AGENT", "PLUGINS",
        ],
        nodes.into_iter().map(row),
    )
}
