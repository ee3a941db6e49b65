//! Lists and shows plugins, nodes and members.

use kctl_package::KnownKong;
use kctl_shared::attention::would_restart;
use kctl_shared::fault::Fault;
use kctl_shared::node_state::NodeState;
use kctl_shared::plural;
use kctl_shared::proto::v1::{
    ClusterRequest, ClusterView, GetNodeRequest, GetPluginRequest, ListNodesRequest,
    ListPluginsRequest, NodeView, PluginView,
};
use kctl_shared::reach::{Reach, state_on};
use kctl_shared::spec::Shipped;
use kctl_shared::version::kong_numbers;

use super::CommandContext;
use crate::client::{Client, ClusterApi, NodeApi, PluginApi};
use crate::fail::Outcome;
use crate::output::{Table, marked, natural, or_dash, symbol, titled, widened};

/// The installed plugins of all groups.
pub async fn all_plugins(client: &Client) -> Result<Vec<PluginView>, Fault> {
    Ok(client
        .unary(PluginApi::list, ListPluginsRequest::default())
        .await?
        .plugins)
}

pub async fn group_plugins(ctx: &CommandContext, group: &str) -> Result<Vec<PluginView>, Fault> {
    Ok(all_plugins(&ctx.client)
        .await?
        .into_iter()
        .filter(|plugin| plugin.group == group)
        .collect())
}

pub async fn plugins(ctx: &CommandContext) -> Outcome {
    let plugins = all_plugins(&ctx.client).await?;
    let nodes = nodes_for_table(ctx).await?;
    ctx.printer.many(
        &plugins,
        |p| format!("plugin/{}", p.name),
        |wide| plugin_table(&plugins, &nodes, wide),
    )
}

/// The nodes that [`plugin_table`] needs; none if the output is no table.
async fn nodes_for_table(ctx: &CommandContext) -> Result<Vec<NodeView>, Fault> {
    if ctx.printer.is_table() {
        all_nodes(ctx).await
    } else {
        Ok(Vec::new())
    }
}

/// # Errors
/// `PLUGIN_NOT_INSTALLED`, and those of the call.
pub async fn get_plugin(ctx: &CommandContext, name: &str, group: &str) -> Outcome<PluginView> {
    let request = GetPluginRequest {
        name: name.to_owned(),
        group: group.to_owned(),
    };
    Ok(ctx.client.unary(PluginApi::get, request).await?)
}

pub async fn plugin(ctx: &CommandContext, name: String, group: String) -> Outcome {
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

pub fn plugin_table(plugins: &[PluginView], nodes: &[NodeView], wide: bool) -> Table {
    let row = |reach: Reach<'_>| {
        let p = reach.plugin;
        vec![
            p.name.clone(),
            p.version.clone(),
            p.group.clone(),
            marked(reach.stage()),
            reach
                .versions()
                .unwrap_or_else(|| format!("{}/{}", reach.running, p.nodes_total)),
            p.operation.clone(),
            p.digest.clone(),
        ]
    };
    widened(
        &["NAME", "VERSION", "GROUP", "STAGE", "NODES"],
        &["OPERATION", "DIGEST"],
        wide,
        Reach::all(plugins, nodes).into_iter().map(row),
    )
}

pub async fn all_nodes(ctx: &CommandContext) -> Result<Vec<NodeView>, Fault> {
    Ok(ctx
        .client
        .unary(NodeApi::list, ListNodesRequest::default())
        .await?
        .nodes)
}

pub async fn group_nodes(ctx: &CommandContext, group: &str) -> Result<Vec<NodeView>, Fault> {
    Ok(all_nodes(ctx)
        .await?
        .into_iter()
        .filter(|node| node.group == group)
        .collect())
}

pub async fn nodes(ctx: &CommandContext) -> Outcome {
    let nodes = all_nodes(ctx).await?;
    ctx.printer.many(
        &nodes,
        |n| format!("node/{}", n.id),
        |_| node_table(natural(&nodes, |n| &n.id)),
    )
}

/// Each version of Kong in the group, with what one of its nodes reports about it.
pub async fn group_kongs(ctx: &CommandContext, group: &str) -> Result<Vec<KnownKong>, Fault> {
    let mut nodes = group_nodes(ctx, group).await?;
    nodes.retain(|node| !node.kong_version.is_empty());
    nodes.sort_by_key(|node| {
        (
            kong_numbers(&node.kong_version).to_owned(),
            NodeState::parse(&node.state) != NodeState::Live,
        )
    });
    nodes.dedup_by(|a, b| kong_numbers(&a.kong_version) == kong_numbers(&b.kong_version));

    let mut kongs = Vec::new();
    for NodeView {
        id, kong_version, ..
    } in nodes
    {
        // A node may have left since the list.
        let request = GetNodeRequest {
            id,
            with_modules: true,
        };
        let node = ctx
            .client
            .unary(NodeApi::get, request)
            .await
            .unwrap_or_default();
        let shipped = Shipped {
            rocks: node.kong_rocks,
            modules: node.kong_modules.into_iter().collect(),
        };
        kongs.extend(KnownKong::new(&kong_version, shipped.into()));
    }
    Ok(kongs)
}

pub async fn get_node(ctx: &CommandContext, id: &str) -> Result<NodeView, Fault> {
    ctx.client
        .unary(
            NodeApi::get,
            GetNodeRequest {
                id: id.to_owned(),
                with_modules: false,
            },
        )
        .await
}

pub async fn node(ctx: &CommandContext, id: String) -> Outcome {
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
            marked(&n.state),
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
    titled(
        &[
            "NODE", "GROUP", "STATE", "KONG", "READY", "AGENT", "PLUGINS",
        ],
        nodes.into_iter().map(row),
    )
}

pub async fn get_cluster(client: &Client) -> Result<ClusterView, Fault> {
    client.unary(ClusterApi::cluster, ClusterRequest {}).await
}

pub async fn cluster(ctx: &CommandContext) -> Outcome {
    let view = get_cluster(&ctx.client).await?;
    ctx.printer
        .one(&view, "cluster", || ctx.printer.table(&member_table(&view)))
}

pub fn member_table(view: &ClusterView) -> Table {
    let row = |m: &kctl_shared::proto::v1::MemberView| {
        let artifacts = match m.artifacts_missing {
            None => "-".into(),
            Some(0) => "all".into(),
            Some(n) => format!("{n} missing"),
        };
        vec![
            m.id.to_string(),
            m.address.clone(),
            m.role.clone(),
            marked(&m.state),
            m.applied_index.to_string(),
            artifacts,
            match m.feature_level {
                0 => "-".into(),
                level => format!("{} (level {level})", m.version),
            },
        ]
    };
    titled(
        &[
            "MEMBER",
            "ADDRESS",
            "ROLE",
            "STATE",
            "APPLIED",
            "ARTIFACTS",
            "VERSION",
        ],
        view.members.iter().map(row),
    )
}
