//! `kctl node adopt`: takes over plugins that were installed by hand, without changing them.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::{CollectRequest, InstallRequest, Target};

use super::CommandContext;
use super::change::{finish, install_request, took};
use super::read::get_node;
use crate::cli::AdoptArgs;
use crate::client::{NodeApi, PluginApi};
use crate::fail::Outcome;

pub async fn run(ctx: &CommandContext, args: AdoptArgs) -> Outcome {
    let id = args.node.clone();
    let node = get_node(ctx, &id).await?;
    let mut plugins = args.plugins.clone();
    if plugins.is_empty() {
        plugins.extend(node.found.iter().filter(|f| !f.digest.is_empty()).map(|f| f.name.clone()));
    }
    if plugins.is_empty() {
        return Err(Fault::new(
            Code::NOTHING_TO_ADOPT,
            format!("{id} has no plugin that was installed by hand"),
        )
        .hint(format!("kctl node get {id}"))
        .into());
    }
    for plugin in plugins {
        adopt(ctx, &args, plugin).await?;
    }
    Ok(())
}

async fn adopt(ctx: &CommandContext, args: &AdoptArgs, plugin: String) -> Outcome {
    let request = CollectRequest { node: args.node.clone(), plugin: plugin.clone() };
    let collected = ctx.client.unary(NodeApi::collect, request).await?;

    let (count, version) = (plural::count(collected.nodes.len(), "node"), collected.version.clone());
    eprintln!("✔ found      {plugin} {version} on {count}   {}", collected.digest);

    // A plugin that kctl placed keeps its placement.
    let placed = !collected.method.is_empty();
    let nodes = if collected.everywhere { Vec::new() } else { collected.nodes.clone() };
    let request = InstallRequest {
        plugin: plugin.clone(),
        digest: collected.digest,
        version: version.clone(),
        target: Some(Target { all_nodes: collected.everywhere, nodes }),
        method: if placed { collected.method } else { "path".into() },
        place: collected.place,
        make: collected.make,
        adopt: true,
        ..install_request(&collected.group, &args.flow)?
    };

    let accepted = ctx.client.unary(PluginApi::install, request).await?;
    finish(ctx, accepted, &args.flow, &format!("plugin/{plugin}"), |view| match view {
        Some(view) => format!(
            "✔ kctl manages {plugin} {version} on {count}; its files are unchanged (operation {}{})\n",
            view.id,
            took(view)
        ),
        None => format!("✔ kctl already manages {plugin} {version}\n"),
    })
    .await
}
