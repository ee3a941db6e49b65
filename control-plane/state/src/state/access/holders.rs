//! Decides whether the holder of a valid certificate still belongs to the cluster. The records of
//! members and nodes take the place of a revocation list.
//!
//! Each installation of an agent has a random nonce. A node's certificate has the hash of that
//! nonce, and is accepted while the node is registered with that installation. An expired
//! certificate is verified as of its last valid moment, and allows only the call `Renew`.

use kctl_protocol::certificate::{CertificateHolder, CertificateSubject};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::nonce;

use crate::state::members::MemberState;
use crate::state::model::ClusterState;

fn revoked(node: &NodeId, why: &str) -> Fault {
    Fault::new(
        Code::CERTIFICATE_REVOKED,
        format!("the certificate of node {node} does not count: {why}"),
    )
    .hint("let the node join again: kctl node token create")
}

/// Rejects removed members, decommissioned nodes, and every installation of a node except the
/// registered one.
///
/// # Errors
/// `CERTIFICATE_REVOKED`.
pub fn check_holder(state: &ClusterState, holder: &CertificateHolder) -> Result<(), Fault> {
    match &holder.subject {
        CertificateSubject::Member(id) if is_removed_member(state, *id) => {
            let message = format!("member {id} was removed from the cluster");
            Err(Fault::new(Code::CERTIFICATE_REVOKED, message)
                .hint("let the machine join with a new id: kctl cluster token create"))
        }
        CertificateSubject::Node(node) if state.gone.contains_key(node) => {
            Err(revoked(node, "the node was decommissioned"))
        }
        CertificateSubject::Node(node) if has_other_installation(state, node, holder) => {
            let hint = format!("if this installation replaces it: kctl node approve {node}");
            Err(revoked(node, "the node is registered with another installation").hint(hint))
        }
        _ => Ok(()),
    }
}

fn is_removed_member(state: &ClusterState, id: u64) -> bool {
    state
        .members
        .get(&id)
        .is_some_and(|member| member.standing == MemberState::Removed)
}

/// Whether the node is registered with another installation than the certificate names.
fn has_other_installation(state: &ClusterState, node: &NodeId, holder: &CertificateHolder) -> bool {
    state
        .nodes
        .get(node)
        .is_some_and(|record| !holder.is_valid_for_nonce(&record.nonce))
}

/// Checks what an agent says about itself when it connects, against its certificate and its join
/// token. An agent's session skips [`check_holder`], so this also sees decommissioned nodes.
///
/// # Errors
/// `CERTIFICATE_REVOKED`, `WRONG_GROUPING`.
pub fn check_agent(
    state: &ClusterState,
    holder: &CertificateHolder,
    group: &GroupName,
    nonce: &str,
) -> Result<(), Fault> {
    // Only a node's certificate is bound to an installation and a group.
    let CertificateSubject::Node(node) = &holder.subject else {
        return Ok(());
    };
    if !holder.is_valid_for_nonce(nonce) {
        return Err(revoked(node, "it was issued to another installation"));
    }

    // The state keeps the group and the installation of each node's last join with a token.
    let last_join = state.access.admitted.get(node);
    let has_recorded_join = last_join.is_some_and(|last| last.installation == holder.installation);

    // The join of an ephemeral node, such as a container, is not recorded. Its nonce contains the
    // group that its token was checked against. Other nonces contain no group.
    if !has_recorded_join && let Some(nonce_group) = nonce::group(nonce) {
        return ensure_same_group(node, nonce_group, group);
    }

    if !has_recorded_join && needs_token_to_reuse_id(state, node, nonce) {
        return Err(revoked(node, "the node was decommissioned"));
    }

    // The token's group matters only until the node has registered. Later registrations compare
    // `group` with the node's record.
    let is_registered = state.nodes.contains_key(node);
    match last_join {
        Some(last) if !is_registered => ensure_same_group(node, last.group.as_str(), group),
        _ => Ok(()),
    }
}

/// Whether a new installation takes the id of a decommissioned node, and so needs a join token.
/// False in a cluster that does not issue its own certificates, because it has no such tokens.
fn needs_token_to_reuse_id(state: &ClusterState, node: &NodeId, nonce: &str) -> bool {
    let Some(decommissioned_node) = state.gone.get(node) else {
        return false;
    };
    decommissioned_node.nonce != nonce && state.access.issuer().is_some()
}

fn ensure_same_group(node: &NodeId, admitted: &str, group: &GroupName) -> Result<(), Fault> {
    if admitted == group.as_str() {
        return Ok(());
    }
    let message =
        format!("node {node} joined with a token for group {admitted}, not for group {group}");
    Err(Fault::new(Code::WRONG_GROUPING, message)
        .hint("correct `group` in the agent's configuration, or let it join with another token"))
}
