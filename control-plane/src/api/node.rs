//! The gRPC service for nodes. Besides reads, it has these changes:
//!
//! - `Approve` accepts an agent that the leader has rejected.
//! - `Hold` stops or allows changes on a node, and `Decommission` removes it from the cluster.
//! - `Reconcile` lets an agent try again to reach its desired state.
//! - `Collect` uploads a plugin that was installed on a node without this cluster. It is the first
//!   step of `kctl node adopt`, which puts that plugin under kctl's management.

use std::time::Duration;

use kctl_core::rollout::fleet::{RejectReason, RejectedAgent};
use kctl_core::state::maintenance::{NodeChange, unknown_node};
use kctl_inventory::AgentRequest;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::node_state::HoldChange;
use kctl_shared::proto::v1;
use kctl_shared::proto::v1::node_service_server::NodeService;
use kctl_shared::spec::FoundPlugin;
use kctl_shared::suggestion::SuggestedCommand;
use tonic::{Request, Response, Status};

use super::maintenance::unknown_hold;
use super::{Api, request};
use crate::access::{caller, ensure_own_node};

/// Time limit for an agent to pack and send a plugin.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(20);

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
        let has_named_nodes = !named.is_empty();
        let has_both_or_neither = has_named_nodes == request.all_nodes;
        if has_both_or_neither {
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

    /// Has the agent upload a plugin that was found on the node, unless the catalogue has it, and
    /// waits for the release.
    async fn collect_plugin(&self, node: &str, plugin: &str) -> Result<v1::CollectResponse, Fault> {
        let node = request::parse_node(node)?;
        let plugin = request::parse_plugin(plugin)?;
        let group = self
            .consensus
            .with_state(|state| state.nodes.get(&node).map(|node| node.group.clone()));
        let group = group.ok_or_else(|| unknown_node(&node))?;
        let group_nodes: Vec<NodeId> = self
            .consensus
            .with_state(|state| state.nodes_of(&group).map(|(id, _)| id.clone()).collect());

        let (copy, digest) = self.find_adoptable_copy(&node, &plugin)?;

        // Adoption records one release, so all nodes that have the plugin need the same files.
        let mut nodes_with_plugin = Vec::new();
        for other in &group_nodes {
            let Some(other_copy) = self.find_unmanaged_copy(other, &plugin) else {
                continue;
            };
            if other_copy.digest != Some(digest) {
                return Err(copies_differ(&plugin, other, &node));
            }
            nodes_with_plugin.push(other.to_string());
        }

        let version = self.obtain_release(&node, &plugin, digest).await?;

        // The copy has an install method only if kctl placed it, for example with `--local`.
        let method = copy.placed.as_ref();
        Ok(v1::CollectResponse {
            digest: digest.to_string(),
            version,
            group: group.to_string(),
            everywhere: nodes_with_plugin.len() == group_nodes.len(),
            method: method.map_or("", Method::name).to_owned(),
            place: method.map_or("", Method::directory).to_owned(),
            make: method.is_some_and(Method::uses_make),
            set_nginx: copy.set_nginx,
            nodes: nodes_with_plugin,
        })
    }

    /// The node's unmanaged copy of the plugin and its digest, if it has files to adopt.
    fn find_adoptable_copy(
        &self,
        node: &NodeId,
        plugin: &PluginName,
    ) -> Result<(FoundPlugin, Digest), Fault> {
        let copy = self.find_unmanaged_copy(node, plugin).ok_or_else(|| {
            Fault::new(
                Code::NOTHING_TO_ADOPT,
                format!("{plugin} is not on node {node}, or was installed there by kctl"),
            )
            .hint(format!("kctl node get {node}"))
        })?;
        if copy.external {
            let message = format!(
                "{plugin} runs in a plugin server on node {node}, so it has no files to adopt"
            );
            return Err(Fault::new(Code::NOTHING_TO_ADOPT, message)
                .hint("if it is in Go: kctl plugin install ./EXECUTABLE --replace --all-nodes"));
        }
        let Some(digest) = copy.digest else {
            return Err(Fault::new(
                Code::PATH_NOT_FOUND,
                format!("cannot find the files of {plugin} on node {node}"),
            )
            .hint(SuggestedCommand::new("doctor").node(node)));
        };
        Ok((copy, digest))
    }

    /// Asks the agent to upload the release unless it is registered, and returns its version.
    async fn obtain_release(
        &self,
        node: &NodeId,
        plugin: &PluginName,
        digest: Digest,
    ) -> Result<String, Fault> {
        if self.release_version(&digest).is_none() {
            let request = AgentRequest::Collect {
                plugin: plugin.clone(),
                digest,
            };
            self.ask_agent(node, request)?;
        }

        let version = tokio::time::timeout(COLLECT_TIMEOUT, self.wait_for_release(&digest)).await;
        version.ok().flatten().ok_or_else(|| {
            Fault::new(
                Code::COLLECT_FAILED,
                format!("the agent of {node} did not send {plugin} within {COLLECT_TIMEOUT:?}"),
            )
            .hint("see the agent's log, then try again")
        })
    }

    /// The copy of the plugin that the node's agent found and this cluster did not install.
    fn find_unmanaged_copy(&self, node: &NodeId, plugin: &PluginName) -> Option<FoundPlugin> {
        self.inventory.with_fleet(|fleet| {
            let copies = &fleet.status(node)?.found;
            copies.iter().find(|copy| copy.plugin == *plugin).cloned()
        })
    }

    fn release_version(&self, digest: &Digest) -> Option<String> {
        self.consensus
            .with_state(|state| Some(state.releases.get(digest)?.version.clone()))
    }

    /// Returns the release's version once it is registered; `None` if this member stops first.
    async fn wait_for_release(&self, digest: &Digest) -> Option<String> {
        let mut applied = self.consensus.watch_applied();
        loop {
            // Mark before the check, so that a release that arrives in between still wakes the
            // loop.
            applied.mark_unchanged();
            if let Some(version) = self.release_version(digest) {
                return Some(version);
            }
            applied.changed().await.ok()?;
        }
    }
}

fn copies_differ(plugin: &PluginName, other: &NodeId, node: &NodeId) -> Fault {
    let message = format!("{plugin} differs between the nodes {other} and {node}");
    let install = SuggestedCommand::new("plugin install")
        .arg(plugin)
        .arg("--replace")
        .all_nodes();
    Fault::new(Code::ADOPT_DIFFERS, message).hint(format!(
        "install one release on all nodes instead: {install}"
    ))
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

#[tonic::async_trait]
impl NodeService for Api {
    async fn list(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        let group = self.accept_as_leader(request).await?.group;
        let node_ids = self.publisher.view(|sources| sources.node_ids());
        let nodes = node_ids
            .iter()
            .map(|id| self.publisher.view(|sources| sources.node(id)))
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
