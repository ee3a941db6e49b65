//! Keeps changes from a group while one of its agents has another format than the members.
//!
//! Such an agent still follows the releases in its spec. So its new pods start, and a release can
//! be undone. But it may lack a check that a new change relies on.

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_state::state::ClusterState;

use crate::request::parse_group;

/// Checks a request that begins a change. A retry of an accepted request passes.
///
/// # Errors
/// `FORMAT_MISMATCH`.
pub fn ensure_may_begin(state: &ClusterState, group: &str, request_id: &str) -> Result<(), Fault> {
    let group = parse_group(group)?;
    let mut changes = state
        .groups
        .get(&group)
        .into_iter()
        .flat_map(|group| &group.changes);
    if !request_id.is_empty() && changes.any(|change| change.request.id == request_id) {
        return Ok(());
    }
    ensure_agents_upgraded(state, &group)
}

pub(crate) fn ensure_agents_upgraded(state: &ClusterState, group: &GroupName) -> Result<(), Fault> {
    let nodes: Vec<_> = state
        .staying_nodes_of(group)
        .filter(|(_, record)| record.facts.other_format.is_some())
        .map(|(node, _)| node)
        .collect();
    if nodes.is_empty() {
        return Ok(());
    }
    let version = env!("CARGO_PKG_VERSION");
    let message = format!(
        "the members run kctl {version}, but {} last ran a version of another format; until that \
         changes, group {group} takes only the undo of a release",
        join_names(&nodes)
    );
    Err(Fault::new(Code::FORMAT_MISMATCH, message).hint(format!(
        "install kctl {version} there, and start the agent; then: kctl status"
    )))
}
