//! `kctl node get`: shows one node with its plugins and conditions.

use kctl_shared::reach::state_on;

use super::list::node_table;
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::output::symbol;
use crate::query::get_node;

pub async fn run(ctx: &CommandContext, id: String) -> Outcome {
    let view = get_node(ctx, &id).await?;
    ctx.printer.one(&view, &format!("node/{}", view.id), || {
        let mut out = ctx.printer.table(&node_table([&view]));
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
        for p in &view.plugins {
            let state = state_on(&view, p);
            out.push_str(&format!(
                "  {} {} {} {} {state}\n",
                symbol(state),
                p.name,
                p.version,
                p.stage
            ));
        }
        for f in &view.found {
            let place = match f.dir.as_str() {
                _ if f.external => "a plugin server runs it",
                "" => "files not found",
                dir => dir,
            };
            let state = if f.loaded { "loaded" } else { "not loaded" };
            let whose = if f.method.is_empty() {
                "not managed by kctl"
            } else {
                "unknown to this control plane"
            };
            out.push_str(&format!(
                "  ? {} {} {whose}, {state}, {place}\n",
                f.name, f.version
            ));
        }
        for c in &view.conditions {
            out.push_str(&format!("  ! {} {}\n", c.code, c.message));
        }
        out
    })
}
