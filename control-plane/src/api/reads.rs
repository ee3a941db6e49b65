//! Implements [`MemberReads`], through which the HTTP server reads this member's local state.

use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::proto::v1::{AuditRequest, AuditResponse, ChangeView, OperationView};
use kctl_protocol::time::Timestamp;
use kctl_state::state::configs::is_suspended;
use kctl_storage::artifacts::CachedArtifact;

use super::LocalMember;
use super::artifact::ArtifactApi;
use crate::access::{Caller, no_caller};
use crate::http::state::{ConfiguredPlugin, Gauges, MemberReadiness, MemberReads};

pub struct LocalReads {
    pub member: Arc<LocalMember>,
    pub artifacts: ArtifactApi,
    /// The configuration names the token of the first administrator.
    pub has_configured_token: bool,
}

#[tonic::async_trait]
impl MemberReads for LocalReads {
    fn readiness(&self) -> MemberReadiness {
        // The first upgraded member gets a leader only after the next one is upgraded. A rolling
        // update would wait for it forever.
        if self.member.with_state(|state| state.needs_migration()) {
            return Ok(());
        }
        if self.member.consensus.leader_url().is_none() {
            return Err(
                Fault::new(Code::NO_QUORUM, "no leader is known").hint("kctl cluster status")
            );
        }

        // A client that has the configured token would be rejected until the cluster stores it.
        if self.has_configured_token && !self.member.with_state(|state| state.access.is_secured()) {
            let message = "the new cluster does not have its first administrator's token yet";
            return Err(Fault::new(Code::NO_QUORUM, message).hint("try again in a few seconds"));
        }
        Ok(())
    }

    fn gauges(&self) -> Gauges {
        let consensus = &self.member.consensus;
        Gauges {
            term: consensus.term(),
            is_leader: consensus.is_leader(),
            applied_index: consensus.applied_index(),
        }
    }

    fn ended_operations(&self, limit: usize, group: Option<&str>) -> Vec<OperationView> {
        self.member.view(|sources| {
            let newest = sources
                .state
                .ended
                .iter()
                .rev()
                .filter_map(|id| sources.state.operations.get(id));
            let wanted = newest
                .filter(|operation| group.is_none_or(|group| operation.group.as_str() == group));
            wanted
                .take(limit)
                .map(|operation| sources.operation(operation))
                .collect()
        })
    }

    fn operation_outlines(&self, limit: usize, node: Option<&str>) -> Vec<OperationView> {
        // Without a valid node id, the list covers all nodes.
        let node = node.and_then(|id| NodeId::parse(id).ok());
        self.member.view(|sources| {
            let wanted = sources.newest_operations().filter(|operation| {
                node.as_ref()
                    .is_none_or(|node| operation.is_in_any_step(node))
            });
            wanted
                .take(limit)
                .map(|operation| sources.operation_outline(operation, node.as_ref()))
                .collect()
        })
    }

    fn operation(&self, id: &str) -> Option<OperationView> {
        self.member
            .view(|sources| Some(sources.operation(sources.state.operations.get(id)?)))
    }

    fn changes(&self, group: &str) -> Vec<ChangeView> {
        let Ok(group) = GroupName::parse(group) else {
            return Vec::new();
        };
        self.member
            .view(|sources| sources.changes(&group, |_| true))
    }

    fn configured_plugins(&self) -> Vec<ConfiguredPlugin> {
        self.member.with_state(|state| {
            let mut plugins = Vec::new();
            for (group, record) in &state.groups {
                if let Some(newest) = record.configs.revisions.last() {
                    // A revision keeps the configurations of a removed plugin as suspended.
                    let active = newest
                        .plugins
                        .iter()
                        .filter(|name| !is_suspended(state, record, name));
                    plugins.extend(active.map(|name| ConfiguredPlugin {
                        name: name.clone(),
                        group: group.to_string(),
                    }));
                }
            }
            plugins
        })
    }

    fn has_release(&self, digest: &str) -> bool {
        digest.parse::<Digest>().is_ok_and(|digest| {
            self.member
                .with_state(|state| state.releases.contains_key(&digest))
        })
    }

    fn audit(&self, request: &AuditRequest) -> AuditResponse {
        self.member
            .with_state(|state| kctl_views::audit(state, Timestamp::now(), request))
    }

    async fn artifact(
        &self,
        digest: Digest,
        caller: Option<Caller>,
    ) -> Result<CachedArtifact, Fault> {
        let caller = caller.ok_or_else(no_caller)?;
        self.artifacts.open(&digest, &caller).await
    }
}
