//! `kctl status`.

use kctl_shared::attention::{self, UnmanagedPlugin, names};
use kctl_shared::proto::v1::{AttentionView, StatusRequest, StatusView};

use super::{CommandContext, operation, read};
use crate::client;
use crate::fail::{CliError, Outcome};
use crate::output::render;

pub async fn run(ctx: &CommandContext, watch: bool) -> Outcome {
    if !watch {
        let view = ctx
            .client
            .call(|channel| async move {
                Ok(client::cluster(channel).status(StatusRequest {}).await?.into_inner())
            })
            .await?;
        return print(ctx, &view);
    }
    loop {
        let mut stream = ctx
            .client
            .call(|channel| async move {
                Ok(client::cluster(channel).watch_status(StatusRequest {}).await?.into_inner())
            })
            .await?;
        loop {
            // tonic keeps a partly read message when the other arm wins.
            tokio::select! {
                _ = tokio::signal::ctrl_c() => return Err(CliError::Interrupted),
                view = stream.message() => match view {
                    Ok(Some(view)) => print(ctx, &view)?,
                    Ok(None) | Err(_) => break,
                },
            }
        }
    }
}

fn print(ctx: &CommandContext, view: &StatusView) -> Outcome {
    // Older control planes leave the list out.
    let view = StatusView { attention: attention::list(view), ..view.clone() };
    ctx.printer.one(&view, "status", || describe(&view))
}

fn attention(list: &[AttentionView]) -> String {
    if list.is_empty() {
        return "✔ Nothing needs attention.\n\n".into();
    }
    let one = |item: &AttentionView| {
        let mark = if item.severity == "error" { "✖" } else { "▲" };
        let nodes = if item.nodes.is_empty() { String::new() } else { format!("{}: ", names(&item.nodes)) };
        format!("  {mark} {nodes}{}   {}\n      fix: {}\n", item.message, item.code, item.fix)
    };
    format!("NEEDS ATTENTION\n{}\n", list.iter().map(one).collect::<String>())
}

fn by_hand(plugin: &UnmanagedPlugin<'_>) -> String {
    let versions = plugin.versions.iter().copied().collect::<Vec<_>>().join(", ");
    let (name, nodes, loaded) = (plugin.name, plugin.places(), plugin.loaded);
    let count = plugin.nodes.len();
    let adopt = plugin.adopt();
    format!("  ? {name} {versions} on {nodes}; loaded on {loaded}/{count}   let kctl manage it: {adopt}\n")
}

pub fn describe(view: &StatusView) -> String {
    let members = view.cluster.as_ref().map(|c| render(&read::member_table(c))).unwrap_or_default();
    let mut out = attention(&view.attention);
    out.push_str(&format!("{members}\n{}", render(&read::node_table(&view.nodes))));
    if !view.plugins.is_empty() {
        out.push_str(&format!("\n{}", render(&read::plugin_table(&view.plugins, false))));
    }
    let found = attention::by_hand(view);
    if !found.is_empty() {
        out.push_str("\nINSTALLED BY HAND\n");
        out.extend(found.iter().map(by_hand));
    }
    for running in &view.operations {
        out.push_str(&format!("\n{}", operation::describe(running)));
    }
    out
}
