//! The gRPC service for nodes. Besides reads, it has these changes:
//!
//! - `Approve` accepts an agent that the leader has rejected, or a token from a backup.
//! - `Hold` stops or allows changes on a node, and `Decommission` removes it from the cluster.
//! - `Reconcile` lets an agent try again to reach its desired state.
//! - `Collect` uploads a plugin that was installed on a node without this cluster. It is the first
//!   step of `kctl node adopt`, which puts that plugin under kctl's management.

mod collect;
mod restore;

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_admission::node::{
    parse_decommission, parse_hold, parse_registered_nodes, select_rejected_agents,
};
use kctl_admission::request;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::node_service_server::NodeService;
use kctl_rollout::fleet::RejectReason;
use kctl_state::state::Command;
use kctl_state::state::access::{AccessChange, Role};
use kctl_state::state::maintenance::{NodeChange, unknown_node};
use tonic::{Request, Response, Status};

use super::LocalMember;
use crate::access::{caller, ensure_own_node, ensure_role};

pub struct NodeApi {
    pub member: Arc<LocalMember>,
}

impl NodeApi {
    fn parse_nodes(&self, names: &[String]) -> Result<Vec<NodeId>, Fault> {
        self.member
            .with_state(|state| parse_registered_nodes(state, names))
    }

    async fn approve_tokens(
        &self,
        request: &v1::ApproveRequest,
        reason: &str,
    ) -> Result<(), Fault> {
        if request.tokens.is_empty() {
            return Ok(());
        }
        ensure_role(Role::Admin, "approving a token")?;
        let approve = |id: &String| Command::ChangeAccess {
            change: Box::new(AccessChange::ApproveToken { id: id.clone() }),
            reason: reason.to_owned(),
        };
        let commands = Vec::from_iter(
            BTreeSet::from_iter(&request.tokens)
                .into_iter()
                .map(approve),
        );
        // The dry run keeps a request with a mistyped id from approving the others.
        self.member.dry_run(commands.clone(), |_| ()).await?;
        self.member
            .propose_or_dry_run(commands, request.dry_run, |_| ())
            .await
    }

    async fn change_nodes(
        &self,
        nodes: Vec<NodeId>,
        change: NodeChange,
        reason: &str,
        dry_run: bool,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let reason = request::parse_reason(reason)?;
        let names = nodes.iter().map(ToString::to_string).collect();
        let commands = nodes
            .into_iter()
            .map(|node| Command::ChangeNode {
                node,
                change: change.clone(),
                reason: reason.clone(),
            })
            .collect();
        self.member
            .propose_or_dry_run(commands, dry_run, |_| ())
            .await?;
        Ok(Response::new(v1::NodesResponse { nodes: names }))
    }
}

impl NodeService for NodeApi {
    async fn list(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        let group = self.member.accept_as_leader(request).await?.group;
        let node_ids = self.member.view(|sources| sources.node_ids());
        let mut fixes = kctl_views::Fixes::default();
        let nodes = node_ids
            .iter()
            .map(|id| {
                self.member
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
        let v1::GetNodeRequest { id, with_modules } = self.member.accept_as_leader(request).await?;
        let id = request::parse_node(&id)?;
        ensure_own_node(&caller()?, id.as_str())?;
        self.member.view(|sources| {
            if !sources.state.nodes.contains_key(&id) {
                return Err(unknown_node(&id).into());
            }
            Ok(Response::new(sources.node_in_detail(&id, with_modules)))
        })
    }

    async fn approve(
        &self,
        request: Request<v1::ApproveRequest>,
    ) -> Result<Response<v1::ApproveResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let reason = request::parse_reason(&request.reason)?;
        let rejected_agents = self
            .member
            .inventory
            .with_fleet(|fleet| select_rejected_agents(fleet, &request))?;
        let nodes = rejected_agents
            .iter()
            .map(|(node, _)| node.to_string())
            .collect();
        self.approve_tokens(&request, &reason).await?;
        let mut moving = Vec::new();
        for (node, agent) in rejected_agents {
            if agent.why == RejectReason::Epoch {
                moving.push(node.clone());
            }
            let connected = self.member.inventory.is_connected(&node);
            let command = self.member.with_state(|state| {
                agent.into_approval(state, node.clone(), connected, reason.clone())
            })?;
            self.member
                .propose_or_dry_run(vec![command], request.dry_run, |_| ())
                .await?;
            if !request.dry_run {
                self.member.inventory.clear_rejection(&node);
            }
        }
        let mut response = v1::ApproveResponse {
            nodes,
            tokens: request.tokens,
            ..Default::default()
        };
        if !request.dry_run {
            restore::follow_nodes(&self.member, &moving, &mut response).await;
        }
        Ok(Response::new(response))
    }

    async fn hold(
        &self,
        request: Request<v1::HoldNodesRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let change = parse_hold(&request.what)?;
        let nodes = self.parse_nodes(&request.nodes)?;
        self.change_nodes(nodes, change, &request.reason, request.dry_run)
            .await
    }

    async fn reconcile(
        &self,
        request: Request<v1::ReconcileRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let nodes = self.parse_nodes(&request.nodes)?;
        self.change_nodes(
            nodes,
            NodeChange::Reconcile,
            &request.reason,
            request.dry_run,
        )
        .await
    }

    async fn decommission(
        &self,
        request: Request<v1::DecommissionRequest>,
    ) -> Result<Response<v1::NodesResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let nodes = self.parse_nodes(std::slice::from_ref(&request.node))?;

        let is_connected = nodes
            .iter()
            .any(|node| self.member.inventory.is_connected(node));
        let change = parse_decommission(&request, is_connected)?;
        self.change_nodes(nodes, change, &request.reason, request.dry_run)
            .await
    }

    async fn collect(
        &self,
        request: Request<v1::CollectRequest>,
    ) -> Result<Response<v1::CollectResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(
            collect::obtain_release(&self.member, &request).await?,
        ))
    }
}
