//! The gRPC service for nodes. Besides reads, it has these changes:
//!
//! - `Approve` accepts an agent that the leader has rejected.
//! - `Hold` stops or allows changes on a node, and `Decommission` removes it from the cluster.
//! - `Reconcile` lets an agent try again to reach its desired state.
//! - `Collect` uploads a plugin that was installed on a node without this cluster. It is the first
//!   step of `kctl node adopt`, which puts that plugin under kctl's management.

mod collect;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::node_state::HoldChange;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::node_service_server::NodeService;
use kctl_rollout::fleet::{RejectReason, RejectedAgent};
use kctl_state::state::maintenance::{NodeChange, unknown_node};
use tonic::{Request, Response, Status};

use super::group::unknown_hold;
use super::{Api, request};
use crate::access::{caller, ensure_own_node};

impl Api {
    /// The rejected nodes that the request selects, and why each was rejected.
    fn select_rejected_agents(
        &self,
        request: &v1::ApproveRequest,
    ) -> Result<Vec<(NodeId, RejectedAgent)>, Fault> {
        let named: Vec<NodeId> = request
            .nodes
            .iter()
            .map(|node| request::parse_node(node))
            .collect::<Result<_, _>>()?;
        let has_both = request.all_nodes && !named.is_empty();
        let has_neither = !request.all_nodes && named.is_empty();
        if has_both || has_neither {
            return Err(Fault::new(
                Code::TARGET_REQUIRED,
                "name nodes or use --all-nodes, not both",
            )
            .hint("kctl node approve NODE, or --all-nodes"));
        }

        let refused = self.inventory.with_fleet(|fleet| fleet.refused.clone());
        if request.all_nodes {
            // `--all-nodes` covers only agents that were rejected because the cluster was restored
            // from a backup. All others must be approved by name.
            return Ok(refused
                .into_iter()
                .filter(|(_, agent)| agent.why == RejectReason::Epoch)
                .collect());
        }
        named
            .into_iter()
            .map(|node| match refused.get(&node) {
                Some(agent) => Ok((node, agent.clone())),
                None => Err(Fault::new(
                    Code::NOTHING_TO_APPROVE,
                    format!("node {node} is not waiting for approval"),
                )
                .hint(
                    "kctl node list shows rejected nodes; their agents try again every few seconds",
                )),
            })
            .collect()
    }
}

fn parse_decommission(request: &v1::DecommissionRequest) -> Result<NodeChange, Fault> {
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

impl NodeService for Api {
    async fn list(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        let group = self.accept_as_leader(request).await?.group;
        let node_ids = self.publisher.view(|sources| sources.node_ids());
        let mut fixes = kctl_views::Fixes::default();
        let nodes = node_ids
            .iter()
            .map(|id| {
                self.publisher
                    .view(|sources| sources.node_in_list(id, &mut fixes))
            })
            .filter(|node| group.is_empty() || node.group == group);
        Ok(Response::new(v1::ListNodesResponse {
            nodes: nodes.collect(),
        }))
    }

    async fn get(
        &self,
        request: Request<v1::GetNodeRequest>,
    ) -> Result<Response<v1::NodeView>, Status> {
        let v1::GetNodeRequest { id, with_modules } = self.accept_as_leader(request).await?;
        let id = request::parse_node(&id)?;
        ensure_own_node(&caller()?, id.as_str())?;
        if !self
            .consensus
            .with_state(|state| state.nodes.contains_key(&id))
        {
            return Err(unknown_node(&id).into());
        }

        Ok(Response::new(
            self.publisher
                .view(|sources| sources.node_in_detail(&id, with_modules)),
        ))
    }

    async fn approve(
        &self,
        request: Request<v1::ApproveRequest>,
    ) -> Result<Response<v1::ApproveResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        let reason = request::parse_reason(&request.reason)?;
        let rejected_agents = self.select_rejected_agents(&request)?;
        let nodes = rejected_agents
            .iter()
            .map(|(node, _)| node.to_string())
            .collect();
        for (node, agent) in rejected_agents {
            let connected = self.inventory.is_connected(&node);
            let command = self.consensus.with_state(|state| {
                agent.into_approval(state, node.clone(), connected, reason.clone())
            })?;
            self.propose_or_dry_run(vec![command], request.dry_run, |_| ())
                .await?;
            if !request.dry_run {
                self.inventory.clear_rejection(&node);
            }
        }
        Ok(Response::new(v1::ApproveResponse { nodes }))
    }

    async fn hold(
        &self,
        request: Request<v1::HoldNodesRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        let change = match HoldChange::parse(&request.what) {
            Some(HoldChange::Hold) => NodeChange::Hold { drain: false },
            Some(HoldChange::Drain) => NodeChange::Hold { drain: true },
            Some(HoldChange::Unhold) => NodeChange::Unhold,
            None => return Err(unknown_hold(&request.what).into()),
        };
        let nodes = self.parse_registered_nodes(&request.nodes)?;
        Ok(Response::new(
            self.change_nodes(nodes, change, &request.reason, request.dry_run)
                .await?,
        ))
    }

    async fn reconcile(
        &self,
        request: Request<v1::ReconcileRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        let nodes = self.parse_registered_nodes(&request.nodes)?;
        Ok(Response::new(
            self.change_nodes(
                nodes,
                NodeChange::Reconcile,
                &request.reason,
                request.dry_run,
            )
            .await?,
        ))
    }

    async fn decommission(
        &self,
        request: Request<v1::DecommissionRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        let nodes = self.parse_registered_nodes(std::slice::from_ref(&request.node))?;

        // With `--attest`, a person states that the machine no longer exists.
        if request.attested && nodes.iter().any(|node| self.inventory.is_connected(node)) {
            let message = format!(
                "the agent of node {} is connected, so the node still exists",
                request.node
            );
            return Err(Fault::new(Code::NODE_IS_LIVE, message)
                .hint(format!(
                    "leave out --attest: kctl node decommission {}",
                    request.node
                ))
                .into());
        }

        let change = parse_decommission(&request)?;
        Ok(Response::new(
            self.change_nodes(nodes, change, &request.reason, request.dry_run)
                .await?,
        ))
    }

    async fn collect(
        &self,
        request: Request<v1::CollectRequest>,
    ) -> Result<Response<v1::CollectResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(
            self.collect_plugin(&request.node, &request.plugin).await?,
        ))
    }
}
