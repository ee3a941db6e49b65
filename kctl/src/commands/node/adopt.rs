//! `kctl node adopt`: takes over plugins that were installed by hand, without changing them.

use kctl_client::client::{NodeApi, PluginApi};
use kctl_client::options::FlowArgs;
use kctl_client::output::show_detail;
use kctl_client::query::get_node;
use kctl_client::{Client, CommandContext, CommandOutcome, note};
use kctl_install::operation::finish;
use kctl_install::options::build_install_request;
use kctl_install::summary::Wording;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::{
    CollectRequest, CollectResponse, InstallRequest, NodeView, OperationAccepted, Target,
};

use crate::cli::AdoptArgs;

pub(crate) async fn run(ctx: &CommandContext, args: AdoptArgs) -> CommandOutcome {
    let id = args.node.clone();
    let node = get_node(&ctx.client, &id).await?;
    let mut plugins = args.plugins.clone();
    if plugins.is_empty() {
        plugins = list_adoptable_plugins(&ctx.client, &node).await;
    }
    if plugins.is_empty() {
        let message = if node.found.is_empty() {
            format!("{id} has no plugin that was installed by hand")
        } else {
            format!("kctl can adopt none of the plugins of {id}")
        };
        return Err(Fault::new(Code::NOTHING_TO_ADOPT, message)
            .hint(format!("kctl node get {id}"))
            .into());
    }
    for plugin in plugins {
        adopt(ctx, &args, plugin).await?;
    }
    Ok(())
}

/// The plugins whose files the agent has found. Warns of each other one.
async fn list_adoptable_plugins(client: &Client, node: &NodeView) -> Vec<String> {
    // `node.found` lacks the plugins whose names kctl cannot manage, so look for those in Kong's
    // `plugins` setting.
    for name in node.plugins_setting.split(',').map(str::trim) {
        if let Err(fault) = PluginName::parse(name)
            && fault.code == Code::NAME_INVALID
            && !name.is_empty()
        {
            note!("▲ skipped    {}", fault.message);
        }
    }

    let mut plugins = Vec::new();
    for found in &node.found {
        // A plugin without a digest cannot be adopted. Ask the leader anyway, whose error says why.
        if found.digest.is_empty()
            && let Err(fault) = collect(client, &node.id, &found.name).await
        {
            note!("▲ skipped    {}\n  {}", fault.message, fault.hint);
        } else {
            plugins.push(found.name.clone());
        }
    }
    plugins
}

/// Has the node's agent upload its copy of the plugin. The response lists the nodes with that copy.
async fn collect(client: &Client, node: &str, plugin: &str) -> Result<CollectResponse, Fault> {
    let request = CollectRequest {
        node: node.to_owned(),
        plugin: plugin.to_owned(),
    };
    client.unary(NodeApi::collect, request).await
}

async fn adopt(ctx: &CommandContext, args: &AdoptArgs, plugin: String) -> CommandOutcome {
    let (response, accepted) = start(&ctx.client, &args.node, &plugin, &args.flow).await?;

    let count = plural::count(response.nodes.len(), "node");
    let version = response.version;
    let wording = Wording {
        unchanged: format!("✔ kctl already manages {plugin} {version}\n"),
        title: Some(format!(
            "Adopted {plugin} {version} with its files unchanged, on {count}"
        )),
    };
    let resource_name = format!("plugin/{plugin}");
    finish(ctx, accepted, &args.flow, &resource_name, wording).await
}

/// Uploads the node's copy of the plugin, and starts the operation that adopts it.
pub(crate) async fn start(
    client: &Client,
    node: &str,
    plugin: &str,
    flow: &FlowArgs,
) -> CommandOutcome<(CollectResponse, OperationAccepted)> {
    let response = collect(client, node, plugin).await?;

    let count = plural::count(response.nodes.len(), "node");
    let version = &response.version;
    show_detail(&format!(
        "✔ found      {plugin} {version} on {count}   {}",
        response.digest
    ));

    let request = build_adoption(plugin, response.clone(), flow)?;
    Ok((response, client.unary(PluginApi::install, request).await?))
}

/// An adoption is an install of the release that the nodes have already.
///
/// The files need not be installed by hand: kctl may have placed them, for example with `--local`.
/// The response then has the `method` and the options of that install, and the adoption keeps them.
fn build_adoption(
    plugin: &str,
    response: CollectResponse,
    flow: &FlowArgs,
) -> CommandOutcome<InstallRequest> {
    let CollectResponse {
        digest,
        version,
        group,
        nodes,
        everywhere,
        method,
        place,
        make,
        set_nginx,
    } = response;
    let is_placed_by_kctl = !method.is_empty();
    Ok(InstallRequest {
        plugin: plugin.to_owned(),
        digest,
        version,
        target: Some(Target {
            all_nodes: everywhere,
            nodes: if everywhere { Vec::new() } else { nodes },
        }),
        method: if is_placed_by_kctl {
            method
        } else {
            // This method leaves the files where the user put them.
            "path".into()
        },
        // The method's directory, and whether LuaRocks builds the rock from its sources.
        place,
        make,
        // Never `Some(false)`: that would turn `--set-nginx` off for a release that has it.
        set_nginx: set_nginx.then_some(true),
        // Modules that replace Kong's own need `--allow-shadow`. Files that kctl placed have passed
        // that check in their original install.
        allow_shadow: is_placed_by_kctl,
        adopt: true,
        ..build_install_request(&group, flow)?
    })
}
