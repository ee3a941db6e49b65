//! `kctl plugin list`: shows the installed plugins of all groups.

use kctl_client::output::{Table, build_wide_table, with_symbol};
use kctl_client::query::{all_nodes, all_plugins};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{NodeView, PluginView};
use kctl_protocol::reach::NodeReach;

pub(crate) async fn run(ctx: &CommandContext) -> CommandOutcome {
    let plugins = all_plugins(&ctx.client).await?;
    let nodes = nodes_for_table(ctx).await?;
    ctx.printer.print_list(
        &plugins,
        |plugin| format!("plugin/{}", plugin.name),
        |wide| plugin_table(&plugins, &nodes, wide),
    )
}

/// The nodes that [`plugin_table`] needs; none if the output is no table.
pub(crate) async fn nodes_for_table(ctx: &CommandContext) -> Result<Vec<NodeView>, Fault> {
    if ctx.printer.is_table() {
        all_nodes(ctx).await
    } else {
        Ok(Vec::new())
    }
}

pub fn plugin_table(plugins: &[PluginView], nodes: &[NodeView], wide: bool) -> Table {
    // A `NodeReach` is a plugin with the number of nodes that really run it, without those that are
    // down or do not report.
    let row = |reach: NodeReach<'_>| {
        let plugin = reach.plugin;
        // During an upgrade, `versions` gives `1 on 0.2.0, 2 on 0.1.0`. Otherwise, show `2/3`.
        let share = format!("{}/{}", reach.running, plugin.nodes_total);
        vec![
            plugin.name.clone(),
            plugin.version.clone(),
            plugin.group.clone(),
            with_symbol(reach.stage()),
            reach.versions().unwrap_or(share),
            plugin.digest.clone(),
        ]
    };
    build_wide_table(
        &["NAME", "VERSION", "GROUP", "STAGE", "NODES"],
        &["DIGEST"],
        wide,
        NodeReach::all(plugins, nodes).into_iter().map(row),
    )
}
