//! `kctl node get`: shows one node with its plugins and conditions.

use kctl_client::output::symbol;
use kctl_client::query::get_node;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{FoundPluginView, NodeView};
use kctl_protocol::reach::state_on;

use super::list::node_table;

pub(crate) async fn run(ctx: &CommandContext, id: String) -> CommandOutcome {
    let view = get_node(&ctx.client, &id).await?;
    let resource_name = format!("node/{}", view.id);
    ctx.printer.print_value(&view, &resource_name, || {
        ctx.printer.render_table(&node_table([&view])) + &describe_details(&view)
    })
}

/// The lines below the node's row: Kong's `plugins` setting, the plugins, and the conditions.
fn describe_details(view: &NodeView) -> String {
    let mut out = String::new();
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
        let state = state_on(view, plugin);
        out.push_str(&format!(
            "  {} {} {} {} {state}\n",
            symbol(state),
            plugin.name,
            plugin.version,
            plugin.stage
        ));
    }
    out.extend(view.found.iter().map(describe_found_plugin));

    for condition in &view.conditions {
        out.push_str(&format!("  ! {} {}\n", condition.code, condition.message));
    }
    out
}

/// The line for a plugin that the agent found on the node, but that this control plane has not
/// installed.
fn describe_found_plugin(plugin: &FoundPluginView) -> String {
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
    // Only a plugin that kctl has placed has an install method.
    let ownership = if plugin.method.is_empty() {
        "not managed by kctl"
    } else {
        "unknown to this control plane"
    };
    format!(
        "  ? {} {} {ownership}, {state}, {place}\n",
        plugin.name, plugin.version
    )
}
