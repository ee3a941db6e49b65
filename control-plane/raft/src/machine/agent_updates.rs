//! Decides which log entries wake the sessions of node agents, and what they learn then.
//!
//! A session sends its agent the members' URLs, the trusted authorities, and the desired state of
//! its node.

use std::sync::Arc;

use kctl_state::state::ClusterState;

use crate::types::StoredMembership;

/// Changes that may concern agents. Not every entry does, and there are thousands of agents to
/// wake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentUpdates {
    /// Index of the last entry that may have changed the spec of an existing node.
    pub index: u64,
    /// gRPC URLs of all members.
    pub members: Arc<[String]>,
    /// The trusted certificate authorities, as PEM.
    pub trusted: Arc<str>,
}

impl AgentUpdates {
    pub(super) fn new(index: u64, state: &ClusterState, membership: &StoredMembership) -> Self {
        let nodes = membership
            .membership()
            .nodes()
            .map(|(_, node)| node.clone());
        // The cluster may have been encrypted after its members were configured.
        let urls = nodes.map(|node| {
            if state.access.required {
                node.encrypted().grpc
            } else {
                node.grpc
            }
        });
        Self {
            index,
            members: urls.collect(),
            trusted: state.access.trusted_authorities().into(),
        }
    }

    /// Replaces only the values that changed, because thousands of sessions share each allocation.
    pub(super) fn update(&mut self, latest: Self) {
        self.index = latest.index;
        if self.members != latest.members {
            self.members = latest.members;
        }
        if self.trusted != latest.trusted {
            self.trusted = latest.trusted;
        }
    }
}

/// A cheap summary of the state that agents are sent.
#[derive(PartialEq)]
pub(super) struct AgentInputs {
    /// Grows with every change of a spec.
    generation: u64,
    authority_count: usize,
    is_encrypted: bool,
}

impl AgentInputs {
    pub(super) fn of(state: &ClusterState) -> Self {
        Self {
            generation: state.generation,
            authority_count: state.access.authorities.len(),
            is_encrypted: state.access.required,
        }
    }
}
