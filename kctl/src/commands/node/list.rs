//! `kctl node list`: shows every node with its Kong and its plugins.

use kctl_client::output::{
    Table, build_table, count_states, is_many, or_dash, sort_naturally, symbol, with_symbol,
};
use kctl_client::query::all_nodes;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::attention::would_restart;
use kctl_protocol::proto::v1::NodeView;
use kctl_protocol::reach::state_on;

pub(crate) async fn run(ctx: &CommandContext) -> CommandOutcome {
    let nodes = all_nodes(ctx).await?;
    ctx.printer.print_list(
        &nodes,
        |node| format!("node/{}", node.id),
        |wide| {
            let describe = if wide {
                list_plugins
            } else {
                summarize_plugins
            };
            build_node_table(sort_naturally(&nodes, |node| &node.id), describe)
        },
    )
}

pub fn node_table<'a>(nodes: impl IntoIterator<Item = &'a NodeView>) -> Table {
    build_node_table(nodes, summarize_plugins)
}

fn list_plugins(node: &NodeView) -> String {
    let plugins: Vec<_> = node
        .plugins
        .iter()
        .map(|p| format!("{} {} {}", symbol(state_on(node, p)), p.name, p.version))
        .collect();
    plugins.join(", ")
}

/// Names a few plugins, and counts many: `✖ 1 failed, ✔ 51 healthy`.
fn summarize_plugins(node: &NodeView) -> String {
    if is_many(node.plugins.len()) {
        count_states(node.plugins.iter().map(|plugin| state_on(node, plugin)))
    } else {
        list_plugins(node)
    }
}

/// A Kong that would not come up again after a restart is flagged, even if it is ready now.
fn describe_readiness(node: &NodeView) -> &'static str {
    match (would_restart(node), node.ready) {
        (false, _) => "✖ would not restart",
        (true, true) => "yes",
        (true, false) => "no",
    }
}

fn build_node_table<'a>(
    nodes: impl IntoIterator<Item = &'a NodeView>,
    describe_plugins: fn(&NodeView) -> String,
) -> Table {
    let row = |node: &NodeView| {
        vec![
            node.id.clone(),
            node.group.clone(),
            with_symbol(&node.state),
            format!("{} {}", node.kong_version, node.kong_state),
            describe_readiness(node).into(),
            or_dash(&node.agent_version),
            describe_plugins(node),
        ]
    };
    build_table(
        &[
            "NODE", "GROUP", "STATE", "KONG", "READY", "AGENT", "PLUGINS",
        ],
        nodes.into_iter().map(row),
    )
}
