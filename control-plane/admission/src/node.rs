//! Validates the requests that approve, hold or decommission nodes.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1;
use kctl_rollout::fleet::{Fleet, RejectReason, RejectedAgent};
use kctl_state::state::ClusterState;
use kctl_state::state::maintenance::{NodeChange, unknown_node};

use crate::request;

/// The rejected nodes that the request selects, and why each was rejected.
pub fn select_rejected_agents(
    fleet: &Fleet,
    request: &v1::ApproveRequest,
) -> Result<Vec<(NodeId, RejectedAgent)>, Fault> {
    let named = parse_nodes(&request.nodes)?;
    let has_both = request.all_nodes && !named.is_empty();
    let has_neither = !request.all_nodes && named.is_empty() && request.tokens.is_empty();
    if has_both || has_neither {
        let message = "name nodes or use --all-nodes, not both";
        return Err(Fault::new(Code::TARGET_REQUIRED, message)
            .hint("kctl node approve NODE, or --all-nodes"));
    }

    let rejected = fleet.refused.clone();
    if request.all_nodes {
        // `--all-nodes` covers only agents that were rejected because the cluster was restored
        // from a backup. All others must be approved by name.
        return Ok(rejected
            .into_iter()
            .filter(|(_, agent)| agent.why == RejectReason::Epoch)
            .collect());
    }
    named
        .into_iter()
        .map(|node| match rejected.get(&node) {
            Some(agent) => Ok((node, agent.clone())),
            None => Err(Fault::new(
                Code::NOTHING_TO_APPROVE,
                format!("node {node} is not waiting for approval"),
            )
            .hint("kctl node list shows rejected nodes; their agents try again every few seconds")),
        })
        .collect()
}

pub fn parse_decommission(
    request: &v1::DecommissionRequest,
    is_connected: bool,
) -> Result<NodeChange, Fault> {
    // With `--attest`, a person states that the machine no longer exists.
    if request.attested && is_connected {
        let node = &request.node;
        let message = format!("the agent of node {node} is connected, so the node still exists");
        let hint = format!("leave out --attest: kctl node decommission {node}");
        return Err(Fault::new(Code::NODE_IS_LIVE, message).hint(hint));
    }

    let flags = [request.attested, request.keep_plugins, request.cancel];
    if flags.into_iter().filter(|is_set| *is_set).count() > 1 {
        let message = "attested, keep_plugins and cancel exclude each other";
        return Err(
            Fault::new(Code::INVALID_REQUEST, message).hint("kctl node decommission --help")
        );
    }

    if request.cancel {
        Ok(NodeChange::Stay)
    } else if request.keep_plugins {
        Ok(NodeChange::LeaveWithPlugins)
    } else {
        Ok(NodeChange::Decommission {
            attested: request.attested,
        })
    }
}

/// The named nodes; an unknown name is an error.
pub fn parse_registered_nodes(
    state: &ClusterState,
    names: &[String],
) -> Result<Vec<NodeId>, Fault> {
    if names.is_empty() {
        return Err(
            Fault::new(Code::TARGET_REQUIRED, "name at least one node").hint("kctl node list")
        );
    }
    let nodes = parse_nodes(names)?;
    match nodes.iter().find(|name| !state.nodes.contains_key(*name)) {
        Some(node) => Err(unknown_node(node)),
        None => Ok(nodes),
    }
}

pub fn parse_hold(what: &str) -> Result<NodeChange, Fault> {
    match HoldChange::parse(what) {
        Some(HoldChange::Hold) => Ok(NodeChange::Hold { drain: false }),
        Some(HoldChange::Drain) => Ok(NodeChange::Hold { drain: true }),
        Some(HoldChange::Unhold) => Ok(NodeChange::Unhold),
        None => {
            let message = format!("{what:?} is not one of hold, drain and unhold");
            Err(Fault::new(Code::INVALID_REQUEST, message).hint("kctl node --help"))
        }
    }
}

/// Leaves out repetitions, because each node costs an entry of the log.
fn parse_nodes(names: &[String]) -> Result<Vec<NodeId>, Fault> {
    let mut seen = BTreeSet::new();
    let distinct = names.iter().filter(|name| seen.insert(*name));
    distinct.map(|name| request::parse_node(name)).collect()
}
