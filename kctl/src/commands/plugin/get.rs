//! `kctl plugin get`: shows one installed plugin with its origin, files and nginx settings.

use kctl_shared::plural;

use super::list::{nodes_for_table, plugin_table};
use crate::command_context::CommandContext;
use crate::fail::Outcome;
use crate::query::get_plugin;

pub async fn run(ctx: &CommandContext, name: String, group: String) -> Outcome {
    let view = get_plugin(ctx, &name, &group).await?;
    let nodes = nodes_for_table(ctx).await?;
    ctx.printer
        .one(&view, &format!("plugin/{}", view.name), || {
            let files = view
                .files
                .iter()
                .map(|f| format!("  {} {}\n", f.path, plural::count(f.size, "byte")))
                .collect::<String>();
            let who = if view.set_nginx {
                "set by kctl"
            } else {
                "set it yourself in kong.conf"
            };
            let nginx = view
                .nginx
                .iter()
                .map(|s| format!("  needs {s}   {who}\n"))
                .collect::<String>();
            let rocks = view
                .origin
                .iter()
                .map(|o| ("from", o))
                .chain(view.libraries.iter().map(|o| ("with", o)));
            let origin = rocks
                .map(|(word, o)| format!("  {word} {} {} on {}\n", o.rock, o.version, o.server));
            let origin = origin.collect::<String>();
            format!(
                "{}{}\n{origin}{files}{nginx}",
                ctx.printer
                    .table(&plugin_table(std::slice::from_ref(&view), &nodes, true)),
                view.digest
            )
        })
}
