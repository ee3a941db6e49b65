//! API of nodes: reads, approvals, holds, and adopting plugins that were installed without kctl.

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::name::NodeId;
use kctl_shared::node_state::HoldChange;
use kctl_shared::proto::v1::{self, node_service_server::NodeService};
use tonic::{Request, Response, Status};

use super::maintenance::unknown_hold;
use super::{Api, request};
use crate::access::{caller, speaks_for};
use crate::inventory::AgentRequest;
use crate::rollout::fleet::{RejectReason, RejectedAgent};
use crate::state::ClusterState;
use crate::state::maintenance::{NodeChange, unknown};

/// Time limit for an agent to pack and send a plugin.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(20);

impl Api {
    /// The rejected nodes that the request selects, and why each was rejected.
    fn asking(&self, r: &v1::ApproveRequest) -> Result<Vec<(NodeId, RejectedAgent)>, Fault> {
        let named: Vec<NodeId> = r
            .nodes
            .iter()
            .map(|n| request::node(n))
            .collect::<Result<_, _>>()?;
        if named.is_empty() != r.all_nodes {
            return Err(Fault::new(
                Code::TARGET_REQUIRED,
                "name nodes or use --all-nodes, not both",
            )
            .hint("kctl node approve NODE, or --all-nodes"));
        }
        let refused = self.inventory.with(|fleet| fleet.refused.clone());
        if r.all_nodes {
            return Ok(refused
                .into_iter()
                .filter(|(_, r)| r.why == RejectReason::Epoch)
                .collect());
        }
        let one = |node: NodeId| match refused.get(&node) {
            Some(r) => Ok((node, r.clone())),
            None => Err(Fault::new(
                Code::NOTHING_TO_APPROVE,
                format!("node {node} is not waiting for approval"),
            )
            .hint("kctl node list shows rejected nodes; their agents try again every few seconds")),
        };
        named.into_iter().map(one).collect()
    }

    /// Has the agent upload a plugin that was found on the node, unless the catalogue has it, and waits for the
    /// release.
    async fn collected(&self, node: &str, plugin: &str) -> Result<v1::CollectResponse, Fault> {
        let node = request::node(node)?;
        let plugin = request::plugin(plugin)?;
        let group = self
            .consensus
            .with_state(|s| s.nodes.get(&node).map(|n| n.group.clone()));
        let group = group.ok_or_else(|| unknown(&node))?;
        let ids: Vec<NodeId> = self
            .consensus
            .with_state(|s| s.nodes_of(&group).map(|(id, _)| id.clone()).collect());

        let found = |id: &NodeId| {
            self.inventory.with(|fleet| {
                fleet
                    .status(id)?
                    .found
                    .iter()
                    .find(|f| f.plugin == plugin)
                    .cloned()
            })
        };
        let here = found(&node).ok_or_else(|| {
            Fault::new(
                Code::NOTHING_TO_ADOPT,
                format!("{plugin} is not on node {node}, or was installed there by kctl"),
            )
            .hint(format!("kctl node get {node}"))
        })?;
        if here.external {
            let message = format!(
                "{plugin} runs in a plugin server on node {node}, so it has no files to adopt"
            );
            return Err(Fault::new(Code::NOTHING_TO_ADOPT, message)
                .hint("if it is in Go: kctl plugin install ./EXECUTABLE --replace --all-nodes"));
        }
        let Some(digest) = here.digest else {
            return Err(Fault::new(
                Code::PATH_NOT_FOUND,
                format!("cannot find the files of {plugin} on node {node}"),
            )
            .hint(format!("kctl doctor --node {node}")));
        };

        // Adoption records one release, so all nodes that have the plugin need the same files.
        let others: Vec<(NodeId, Option<Digest>)> = ids
            .iter()
            .filter_map(|id| Some((id.clone(), found(id)?.digest)))
            .collect();
        if let Some((other, _)) = others.iter().find(|(_, d)| *d != Some(digest)) {
            return Err(Fault::new(
                Code::ADOPT_DIFFERS,
                format!("{plugin} differs between the nodes {other} and {node}"),
            )
            .hint(format!(
                "install one release on all nodes instead: kctl plugin install {plugin} --replace --all-nodes"
            )));
        }

        let known = || {
            self.consensus
                .with_state(|s| s.releases.get(&digest).map(|r| r.version.clone()))
        };
        if known().is_none() {
            self.ask_agent(
                &node,
                AgentRequest::Collect {
                    plugin: plugin.clone(),
                    digest,
                },
            )?;
        }

        // Mark the watch before each check, so that a release that arrives in between still wakes the loop.
        let mut applied = self.consensus.watch_applied();
        let arrived = async {
            loop {
                applied.mark_unchanged();
                if let Some(version) = known() {
                    return Some(version);
                }
                applied.changed().await.ok()?;
            }
        };
        let version = tokio::time::timeout(COLLECT_TIMEOUT, arrived)
            .await
            .ok()
            .flatten()
            .ok_or_else(|| {
                Fault::new(
                    Code::COLLECT_FAILED,
                    format!("the agent of {node} did not send {plugin} within {COLLECT_TIMEOUT:?}"),
                )
                .hint("see the agent's log, then try again")
            })?;

        Ok(v1::CollectResponse {
            digest: digest.to_string(),
            version,
            group: group.to_string(),
            everywhere: others.len() == ids.len(),
            method: here
                .placed
                .as_ref()
                .map(|m| m.name().to_owned())
                .unwrap_or_default(),
            place: here
                .placed
                .as_ref()
                .map(|m| m.place().to_owned())
                .unwrap_or_default(),
            make: here.placed.as_ref().is_some_and(Method::makes),
            set_nginx: here.set_nginx,
            nodes: others.into_iter().map(|(id, _)| id.to_string()).collect(),
        })
    }
}

#[tonic::async_trait]
impl NodeService for Api {
    async fn list(
        &self,
        r: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        let group = self.on_leader(r).await?.group;
        let ids = self.publisher.view(|s| s.node_ids());
        let nodes = ids
            .iter()
            .map(|id| self.publisher.view(|s| s.node(id)))
            .filter(|n| group.is_empty() || n.group == group);
        Ok(Response::new(v1::ListNodesResponse {
            nodes: nodes.collect(),
        }))
    }

    async fn get(&self, r: Request<v1::GetNodeRequest>) -> Result<Response<v1::NodeView>, Status> {
        let v1::GetNodeRequest { id, with_modules } = self.on_leader(r).await?;
        let id = request::node(&id)?;
        speaks_for(&caller()?, id.as_str())?;
        if !self.consensus.with_state(|s| s.nodes.contains_key(&id)) {
            return Err(unknown(&id).into());
        }

        Ok(Response::new(
            self.publisher.view(|s| s.node_in_detail(&id, with_modules)),
        ))
    }

    async fn approve(
        &self,
        r: Request<v1::ApproveRequest>,
    ) -> Result<Response<v1::ApproveResponse>, Status> {
        let r = self.on_leader(r).await?;
        let reason = request::reason(&r.reason)?;
        let asking = self.asking(&r)?;
        let nodes = asking.iter().map(|(node, _)| node.to_string()).collect();
        for (node, asks) in asking {
            let connected = self.inventory.is_connected(&node);
            let admit =
                |s: &ClusterState| asks.admission(s, node.clone(), connected, reason.clone());
            let command = self.consensus.with_state(admit)?;
            self.propose_or_try(vec![command], r.dry_run, |_| ())
                .await?;
            if !r.dry_run {
                self.inventory.admit(&node);
            }
        }
        Ok(Response::new(v1::ApproveResponse { nodes }))
    }

    async fn hold(
        &self,
        r: Request<v1::HoldNodesRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let r = self.on_leader(r).await?;
        let change = match HoldChange::parse(&r.what) {
            Some(HoldChange::Hold) => NodeChange::Hold { drain: false },
            Some(HoldChange::Drain) => NodeChange::Hold { drain: true },
            Some(HoldChange::Unhold) => NodeChange::Unhold,
            None => return Err(unknown_hold(&r.what).into()),
        };
        let nodes = self.known(&r.nodes)?;
        Ok(Response::new(
            self.change_nodes(nodes, change, &r.reason, r.dry_run)
                .await?,
        ))
    }

    async fn reconcile(
        &self,
        r: Request<v1::ReconcileRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let r = self.on_leader(r).await?;
        let nodes = self.known(&r.nodes)?;
        Ok(Response::new(
            self.change_nodes(nodes, NodeChange::Reconcile, &r.reason, r.dry_run)
                .await?,
        ))
    }

    async fn decommission(
        &self,
        r: Request<v1::DecommissionRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let r = self.on_leader(r).await?;
        let nodes = self.known(std::slice::from_ref(&r.node))?;
        if r.attested && nodes.iter().any(|n| self.inventory.is_connected(n)) {
            let message = format!(
                "the agent of node {} is connected, so the node still exists",
                r.node
            );
            return Err(Fault::new(Code::NODE_IS_LIVE, message)
                .hint(format!(
                    "leave out --attest: kctl node decommission {}",
                    r.node
                ))
                .into());
        }
        let change = match (r.attested, r.keep_plugins, r.cancel) {
            (attested, false, false) => NodeChange::Decommission { attested },
            (false, true, false) => NodeChange::LeaveWithPlugins,
            (false, false, true) => NodeChange::Stay,
            _ => {
                let fault = Fault::new(
                    Code::INVALID_REQUEST,
                    "attested, keep_plugins and cancel exclude each other",
                );
                return Err(fault.hint("kctl node decommission --help").into());
            }
        };
        Ok(Response::new(
            self.change_nodes(nodes, change, &r.reason, r.dry_run)
                .await?,
        ))
    }

    async fn collect(
        &self,
        r: Request<v1::CollectRequest>,
    ) -> Result<Response<v1::CollectResponse>, Status> {
        let r = self.on_leader(r).await?;
        Ok(Response::new(self.collected(&r.node, &r.plugin).await?))
    }
}
