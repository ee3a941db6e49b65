//! The first step of `kctl node adopt`: an agent uploads a plugin that this cluster did not
//! install.

use std::time::Duration;

use kctl_admission::{adopt, request};
use kctl_inventory::AgentRequest;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::proto::v1;
use kctl_state::state::ClusterState;

use crate::api::LocalMember;

/// Time limit for an agent to pack and send a plugin.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes the node's copy of the plugin a release, if it can be adopted.
pub(super) async fn obtain_release(
    member: &LocalMember,
    request: &v1::CollectRequest,
) -> Result<v1::CollectResponse, Fault> {
    let node = request::parse_node(&request.node)?;
    let plugin = request::parse_plugin(&request.plugin)?;
    let (digest, response) = member.view(|sources| adopt::plan(sources, &node, &plugin))?;
    Ok(v1::CollectResponse {
        version: fetch_release(member, &node, &plugin, digest).await?,
        ..response
    })
}

/// Has the agent upload the plugin unless its release is registered, and waits for the release.
/// Returns its version.
pub(super) async fn fetch_release(
    member: &LocalMember,
    node: &NodeId,
    plugin: &PluginName,
    digest: Digest,
) -> Result<String, Fault> {
    let is_registered = |state: &ClusterState| state.releases.contains_key(&digest);
    if !member.with_state(is_registered) {
        let plugin = plugin.clone();
        member.ask_agent(node, AgentRequest::Collect { plugin, digest })?;
    }
    let _timed_out =
        tokio::time::timeout(COLLECT_TIMEOUT, member.consensus.wait_until(is_registered)).await;

    let version = member.with_state(|state| Some(state.releases.get(&digest)?.version.clone()));
    version.ok_or_else(|| {
        let message =
            format!("the agent of {node} did not send {plugin} within {COLLECT_TIMEOUT:?}");
        Fault::new(Code::COLLECT_FAILED, message).hint("see the agent's log, then try again")
    })
}
