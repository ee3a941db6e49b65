//! `kctl plugin get`: shows one installed plugin with its origin, files and nginx settings.

use kctl_client::query::get_plugin;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{PluginView, RockOrigin};

use super::list::{nodes_for_table, plugin_table};

pub(crate) async fn run(ctx: &CommandContext, name: String, group: String) -> CommandOutcome {
    let view = get_plugin(ctx, &name, &group).await?;
    let nodes = nodes_for_table(ctx).await?;
    let resource_name = format!("plugin/{}", view.name);
    ctx.printer.print_data(&view, &resource_name, || {
        let wide = true;
        let table = plugin_table(std::slice::from_ref(&view), &nodes, wide);
        ctx.printer.render_table(&table) + &describe_release(&view)
    })
}

fn describe_release(plugin: &PluginView) -> String {
    let mut text = format!("{}\n", plugin.digest);
    if let Some(origin) = &plugin.origin {
        text += &describe_rock("from", origin);
    }
    for library in &plugin.libraries {
        text += &describe_rock("with", library);
    }
    for file in &plugin.files {
        text += &format!("  {} {}\n", file.path, plural::count(file.size, "byte"));
    }

    let who_sets_it = if plugin.set_nginx {
        "set by kctl"
    } else {
        "set it yourself in kong.conf"
    };
    for setting in &plugin.nginx {
        text += &format!("  needs {setting}   {who_sets_it}\n");
    }
    text
}

fn describe_rock(label: &str, origin: &RockOrigin) -> String {
    format!(
        "  {label} {} {} on {}\n",
        origin.rock, origin.version, origin.server
    )
}
