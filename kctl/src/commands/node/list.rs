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
    ctx.printer.many(
        &nodes,
        |n| format!("node/{}", n.id),
        |_| node_table(sort_naturally(&nodes, |n| &n.id)),
    )
}

pub fn node_table<'a>(nodes: impl IntoIterator<Item = &'a NodeView>) -> Table {
    let row = |n: &NodeView| {
        let plugins: Vec<_> = n
            .plugins
            .iter()
            .map(|p| format!("{} {} {}", symbol(state_on(n, p)), p.name, p.version))
            .collect();
        vec![
            n.id.clone(),
            n.group.clone(),
            with_symbol(&n.state),
            format!("{} {}", n.kong_version, n.kong_state),
            match (would_restart(n), n.ready) {
                (false, _) => "✖ would not restart",
                (true, true) => "yes",
                (true, false) => "no",
            }
            .into(),
            or_dash(&n.agent_version),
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
