//! Parses and validates the fields that many API requests share: names, targets, ids and reasons.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
pub use kctl_protocol::operation_id::derive_request_id;
use kctl_protocol::proto::v1;
use kctl_state::state::grouping;
use kctl_state::state::model::ClusterState;
use kctl_state::state::target::Target;
use sha2::{Digest as _, Sha256};

const DEFAULT_GROUP: &str = "default";
const MAX_REASON: usize = 1_000;

pub fn parse_plugin(name: &str) -> Result<PluginName, Fault> {
    PluginName::parse(name).map_err(|fault| fault.hint("kctl plugin list"))
}

pub fn parse_group(name: &str) -> Result<GroupName, Fault> {
    let name = if name.is_empty() { DEFAULT_GROUP } else { name };
    GroupName::parse(name).map_err(|fault| fault.hint("kctl node list"))
}

pub fn parse_node(id: &str) -> Result<NodeId, Fault> {
    NodeId::parse(id).map_err(|fault| fault.hint("kctl node list"))
}

pub fn parse_digest(text: &str) -> Result<Digest, Fault> {
    text.parse()
        .map_err(|e| Fault::new(Code::INVALID_DIGEST, format!("{e}")))
}

pub fn parse_target(target: Option<v1::Target>) -> Result<Target, Fault> {
    let target = target.unwrap_or_default();
    let names_nodes = !target.nodes.is_empty();
    let has_both_or_neither = target.all_nodes == names_nodes;
    if has_both_or_neither {
        let message = "a change needs exactly one target: all nodes, or named nodes";
        return Err(
            Fault::new(Code::TARGET_REQUIRED, message).hint("add --all-nodes or --node NODE")
        );
    }
    if target.all_nodes {
        return Ok(Target::AllNodes);
    }
    let nodes = target.nodes.iter().map(|id| parse_node(id));
    Ok(Target::Nodes(nodes.collect::<Result<_, _>>()?))
}

/// Returns the UUID in the one spelling that the state stores: lower case, with hyphens.
pub fn parse_request_id(id: &str) -> Result<String, Fault> {
    match uuid::Uuid::parse_str(id) {
        Ok(id) => Ok(id.to_string()),
        Err(_) => Err(
            Fault::new(Code::INVALID_REQUEST_ID, "a request id is a UUID")
                .hint("leave --request-id out"),
        ),
    }
}

pub fn parse_reason(text: &str) -> Result<String, Fault> {
    if text.len() > MAX_REASON
        || text
            .chars()
            .any(|c| c.is_control() && c != '\n' && c != '\t')
    {
        let message = format!("a reason is at most {MAX_REASON} bytes without control characters");
        return Err(Fault::new(Code::INVALID_REASON, message).hint("shorten it"));
    }
    Ok(text.to_owned())
}

/// Resolves a target to the nodes of the change, in order of their ids.
pub fn resolve_target(
    state: &ClusterState,
    group: &GroupName,
    target: &Target,
) -> Result<Vec<NodeId>, Fault> {
    if let Target::Nodes(named) = target {
        ensure_in_group(state, group, named)?;
        ensure_not_leaving(state, named)?;
    }

    let nodes: Vec<_> = state
        .staying_nodes_of(group)
        .filter(|(id, _)| target.includes(id))
        .map(|(id, _)| id.clone())
        .collect();
    if nodes.is_empty() {
        return Err(
            Fault::new(Code::NO_NODES, format!("group {group} has no nodes"))
                .hint("kctl node list"),
        );
    }
    // No change starts in a group with mixed databases, or with an unexpected number of nodes.
    grouping::check(state, group)?;
    Ok(nodes)
}

fn ensure_in_group(
    state: &ClusterState,
    group: &GroupName,
    nodes: &BTreeSet<NodeId>,
) -> Result<(), Fault> {
    for id in nodes {
        if state.nodes.get(id).is_none_or(|node| node.group != *group) {
            let message = format!("there is no node {id} in group {group}");
            return Err(Fault::new(Code::NODE_NOT_FOUND, message).hint("kctl node list"));
        }
    }
    Ok(())
}

fn ensure_not_leaving(state: &ClusterState, nodes: &BTreeSet<NodeId>) -> Result<(), Fault> {
    for id in nodes {
        if let Some(node) = state.nodes.get(id)
            && node.leaving.is_some()
        {
            let message = format!("node {id} is being decommissioned");
            return Err(Fault::new(Code::NODE_LEAVING, message)
                .hint("leave it out, or wait until it is gone: kctl node list"));
        }
    }
    Ok(())
}

/// Hash over what was asked for, to tell a retry from another request with the same id.
pub fn body_hash(message: &impl prost::Message) -> String {
    hex::encode(Sha256::digest(message.encode_to_vec()))
}

pub(crate) fn named_twice(plugin: &str) -> Fault {
    Fault::new(Code::PLUGIN_TWICE, format!("{plugin} is named twice")).hint("name it once")
}
