//! Gives the HTTP side its data about this member.

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::proto::v1::{AuditRequest, AuditResponse, OperationView, RevisionView};

use super::Api;
use crate::access::{Caller, may_read_artifact, no_caller};
use crate::artifacts::CachedArtifact;
use crate::http::{Gauges, MemberReads, Readiness};
use crate::state::operation::Operation;

#[tonic::async_trait]
impl MemberReads for Api {
    fn readiness(&self) -> Readiness {
        let awaits_token = self.identity.config.tls.admin_token_file.is_some();
        match self.publisher.leader_url() {
            Some(_) if awaits_token && !self.consensus.with_state(|s| s.access.is_secured()) => {
                let message = "the new cluster does not have its first administrator's token yet";
                Err(Fault::new(Code::NO_QUORUM, message).hint("try again in a few seconds"))
            }
            Some(_) => Ok(()),
            None => {
                Err(Fault::new(Code::NO_QUORUM, "no leader is known").hint("kctl cluster status"))
            }
        }
    }

    fn gauges(&self) -> Gauges {
        let consensus = &self.consensus;
        Gauges {
            term: consensus.term(),
            leads: self.publisher.leads(),
            applied_index: consensus.applied_index(),
        }
    }

    fn ended(&self, limit: usize, group: Option<&str>) -> Vec<OperationView> {
        self.publisher.view(|s| {
            let newest = s
                .state
                .ended
                .iter()
                .rev()
                .filter_map(|id| s.state.operations.get(id));
            let wanted = newest.filter(|o| group.is_none_or(|group| o.group.as_str() == group));
            wanted.take(limit).map(|o| s.operation(o)).collect()
        })
    }

    fn outlines(&self, limit: usize, node: Option<&str>) -> Vec<OperationView> {
        let node = node.and_then(|id| NodeId::parse(id).ok());
        let is_wanted = |o: &&Operation| {
            node.iter()
                .all(|node| o.steps.iter().any(|step| step.nodes.contains_key(node)))
        };
        self.publisher.view(|s| {
            let wanted = s.newest_operations().filter(is_wanted);
            wanted
                .take(limit)
                .map(|o| s.operation_outline(o, node.as_ref()))
                .collect()
        })
    }

    fn operation(&self, id: &str) -> Option<OperationView> {
        self.publisher
            .view(|s| s.state.operations.get(id).map(|o| s.operation(o)))
    }

    fn history(&self, group: Option<&str>, plugin: &str) -> Vec<RevisionView> {
        let Ok(plugin) = PluginName::parse(plugin) else {
            return Vec::new();
        };
        self.publisher.view(|s| {
            let groups = s
                .state
                .groups
                .keys()
                .filter(|g| group.is_none_or(|wanted| g.as_str() == wanted));
            groups.flat_map(|g| s.history(g, &plugin)).collect()
        })
    }

    fn audit(&self, asked: &AuditRequest) -> AuditResponse {
        self.publisher.view(|s| s.audit(asked))
    }

    async fn artifact(
        &self,
        digest: Digest,
        caller: Option<Caller>,
    ) -> Result<CachedArtifact, Fault> {
        let caller = caller.ok_or_else(no_caller)?;
        self.consensus
            .with_state(|s| may_read_artifact(&caller, s, &digest))?;
        self.artifacts.lend(&digest).await
    }
}
