//! Read-only requests to the control plane that several commands share.

use kctl_package::KnownKong;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::{
    CallerView, ChangeView, ClusterRequest, ClusterView, ConfigHistoryRequest,
    ConfigHistoryResponse, GetChangeRequest, GetNodeRequest, GetOperationRequest, GetPluginRequest,
    ListNodesRequest, ListOperationsRequest, ListPluginsRequest, NodeView, OperationView,
    PluginView, ReleaseView, ReleasesRequest, WhoAmIRequest,
};
use kctl_protocol::spec::KongLibraries;
use kctl_protocol::version::kong_numbers;

use crate::client::{AuthApi, ChangeApi, ClusterApi, ConfigApi, NodeApi, OperationApi, PluginApi};
use crate::{Client, CommandContext, CommandOutcome};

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

/// # Errors
/// `PLUGIN_NOT_INSTALLED`, and those of the call.
pub async fn get_plugin(
    ctx: &CommandContext,
    name: &str,
    group: &str,
) -> CommandOutcome<PluginView> {
    let request = GetPluginRequest {
        name: name.to_owned(),
        group: group.to_owned(),
    };
    Ok(ctx.client.unary(PluginApi::get, request).await?)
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

/// Each version of Kong in the group, with what one of its nodes reports about it.
pub async fn group_kongs(ctx: &CommandContext, group: &str) -> Result<Vec<KnownKong>, Fault> {
    let mut nodes = group_nodes(ctx, group).await?;
    nodes.retain(|node| !node.kong_version.is_empty());
    keep_one_node_per_version(&mut nodes);

    let mut kongs = Vec::new();
    for NodeView {
        id, kong_version, ..
    } in nodes
    {
        let request = GetNodeRequest {
            id,
            with_modules: true,
        };
        // The node may have left since the list. Its version then counts without any reported
        // libraries.
        let node = ctx
            .client
            .unary(NodeApi::get, request)
            .await
            .unwrap_or_default();
        let shipped = KongLibraries {
            rocks: node.kong_rocks,
            modules: node.kong_modules.into_iter().collect(),
        };
        kongs.extend(KnownKong::new(&kong_version, shipped.into()));
    }
    Ok(kongs)
}

/// Keeps one node for each version of Kong, a live one if possible.
fn keep_one_node_per_version(nodes: &mut Vec<NodeView>) {
    nodes.sort_by_key(|node| {
        let rank = match NodeState::parse(&node.state) {
            NodeState::Live => 0,
            _ => 1,
        };
        (kong_numbers(&node.kong_version).to_owned(), rank)
    });
    // This keeps the first node of each version.
    nodes.dedup_by(|a, b| kong_numbers(&a.kong_version) == kong_numbers(&b.kong_version));
}

pub async fn get_node(client: &Client, id: &str) -> Result<NodeView, Fault> {
    let request = GetNodeRequest {
        id: id.to_owned(),
        with_modules: false,
    };
    client.unary(NodeApi::get, request).await
}

pub async fn get_cluster(client: &Client) -> Result<ClusterView, Fault> {
    client.unary(ClusterApi::cluster, ClusterRequest {}).await
}

pub async fn who_am_i(client: &Client) -> Result<CallerView, Fault> {
    client.unary(AuthApi::who_am_i, WhoAmIRequest {}).await
}

pub async fn fetch_operation(ctx: &CommandContext, id: &str) -> CommandOutcome<OperationView> {
    let request = GetOperationRequest { id: id.to_owned() };
    Ok(ctx.client.unary(OperationApi::get, request).await?)
}

pub async fn fetch_operations(
    ctx: &CommandContext,
    request: ListOperationsRequest,
) -> Result<Vec<OperationView>, Fault> {
    let response = ctx.client.unary(OperationApi::list, request).await?;
    Ok(response.operations)
}

pub async fn fetch_config_history(
    client: &Client,
    group: &str,
) -> Result<ConfigHistoryResponse, Fault> {
    let request = ConfigHistoryRequest {
        group: group.to_owned(),
    };
    client.unary(ConfigApi::history, request).await
}

/// All releases of a plugin, oldest first.
pub async fn list_releases(client: &Client, name: &str) -> Result<Vec<ReleaseView>, Fault> {
    let request = ReleasesRequest {
        name: name.to_owned(),
    };
    Ok(client.unary(PluginApi::releases, request).await?.releases)
}

pub async fn fetch_change(client: &Client, group: &str, id: u32) -> Result<ChangeView, Fault> {
    let request = GetChangeRequest {
        group: group.to_owned(),
        id,
        brief: true,
        with_variable_values: false,
    };
    let details = client.unary(ChangeApi::get, request).await?;
    Ok(details.change.unwrap_or_default())
}
