//! `kctl node get`: shows one node with its plugins and conditions.

use kctl_shared::reach::state_on;

use super::list::node_table;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::symbol;
use crate::query::get_node;

pub async fn run(ctx: &CommandContext, id: String) -> Outcome {
    let view = get_node(ctx, &id).await?;
    ctx.printer
        .print_value(&view, &format!("node/{}", view.id), || {
            let mut out = ctx.printer.render_table(&node_table([&view]));
            if !view.plugins_setting.is_empty() {
                let origin = if view.plugins_origin.is_empty() {
                    "an unknown place"
                } else {
                    &view.plugins_origin
                };
                out.push_str(&format!(
                    "  plugins = {}   from {origin}\n",
                    view.plugins_setting
                ));
            }

            for plugin in &view.plugins {
                let state = state_on(&view, plugin);
                out.push_str(&format!(
                    "  {} {} {} {} {state}\n",
                    symbol(state),
                    plugin.name,
                    plugin.version,
                    plugin.stage
                ));
            }

            // Plugins that the agent found on the node, but that the control plane has not
            // installed.
            for plugin in &view.found {
                let place = match plugin.dir.as_str() {
                    _ if plugin.external => "a plugin server runs it",
                    "" => "files not found",
                    dir => dir,
                };
                let state = if plugin.loaded {
                    "loaded"
                } else {
                    "not loaded"
                };
                let ownership = if plugin.method.is_empty() {
                    "not managed by kctl"
                } else {
                    "unknown to this control plane"
                };
                out.push_str(&format!(
                    "  ? {} {} {ownership}, {state}, {place}\n",
                    plugin.name, plugin.version
                ));
            }
            for condition in &view.conditions {
                out.push_str(&format!("  ! {} {}\n", condition.code, condition.message));
            }
            out
        })
}
