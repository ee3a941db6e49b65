//! Checks an agent's first message (`Hello`), and registers its node or rejects it.
//!
//! The checks run in this order:
//!
//! 1. The certificate belongs to the node that the agent names.
//! 2. The agent follows this cluster's epoch, and has seen no later generation than the cluster
//!    has.
//! 3. The agent is the installation that is registered for the node, or a new ephemeral node, which
//!    needs no approval.
//! 4. The agent is not a clone of a connected one.
//!
//! The *epoch* tells a restored cluster from the original, and the *generation* numbers a node's
//! desired states.

use kctl_inventory::{AgentRequest, SessionHandle};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::proto::agent as pb;
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::time::Timestamp;
use kctl_rollout::ephemeral::{Arrival, Newcomer, decide_arrival};
use kctl_rollout::fleet::{AgentBuild, RejectReason, RejectedAgent, find_reject_reason};
use kctl_state::state::access::check_agent;
use kctl_state::state::ephemeral::AgentStart;
use kctl_state::state::{Command, plan_registration};
use tokio::sync::mpsc;

use super::{AgentStream, ephemeral};
use crate::access::ensure_own_node;
use crate::api::plugin::references::ReferenceQueries;

pub(super) struct ConnectedAgent {
    pub identity: Identity,
    pub handle: SessionHandle,
    /// Requests of API handlers, to be sent to the agent.
    pub requests: mpsc::Receiver<Box<AgentRequest>>,
    pub reference_queries: ReferenceQueries,
}

/// The agent's identity, besides its node id.
pub(super) struct Identity {
    group: GroupName,
    /// Identifies the installation of the agent.
    pub nonce: String,
    /// Counts the starts of the agent.
    boot: u64,
    format: Format,
}

impl AgentStream {
    /// Runs the checks, registers the node and opens its session in the inventory.
    pub(super) async fn admit(&self, hello: pb::Hello) -> Result<ConnectedAgent, Fault> {
        let node = NodeId::parse(&hello.node)?;
        let group = GroupName::parse(&hello.group)?;
        ensure_own_node(&self.caller, &hello.node)?;
        let certificate = self.caller.certificate();
        if let Some(certificate) = certificate {
            self.member.with_state(|state| {
                check_agent(state, &certificate.holder, &group, &hello.install_nonce)
            })?;
        }

        let status: NodeStatus = hello.status.clone().unwrap_or_default().try_into()?;
        self.check_epoch(&node, &group, &hello)?;
        let add_ephemeral_node = self.check_installation(&node, &group, &hello, &status)?;
        self.member.inventory.check_clone(
            &node,
            hello.boot_counter,
            hello.instance,
            self.member.now(),
        )?;

        // Register only now, so that an agent that fails a check above does not change the
        // cluster's state.
        let identity = Identity {
            group,
            nonce: hello.install_nonce,
            boot: hello.boot_counter,
            format: Format(hello.format),
        };
        if let Some(command) = add_ephemeral_node {
            self.member.propose_as_control_plane(*command).await?;
        }
        self.register(&node, &identity, &status).await?;

        let build = AgentBuild {
            version: hello.agent_version.into(),
            is_supervised: hello.ephemeral.is_some_and(|settings| settings.supervised),
        };
        self.open_session(node, identity, hello.instance, build, status)
    }

    /// Adds the agent to the inventory, the leader's in-memory table of nodes. `instance`
    /// identifies the agent's process.
    fn open_session(
        &self,
        node: NodeId,
        identity: Identity,
        instance: u64,
        build: AgentBuild,
        status: NodeStatus,
    ) -> Result<ConnectedAgent, Fault> {
        // To save memory, use the state's copy of the name: its clones share one allocation.
        let node = self
            .member
            .with_state(|state| state.nodes.get_key_value(&node).map(|(id, _)| id.clone()))
            .unwrap_or(node);

        let now = self.member.now();
        let inventory = &self.member.inventory;
        let (handle, requests) = inventory.open(node, identity.boot, instance, build, now)?;
        let authority = self
            .caller
            .certificate()
            .map(|certificate| certificate.authority);
        inventory.record_authority(&handle.node, authority);
        inventory.ingest(&handle, status, now);
        Ok(ConnectedAgent {
            identity,
            handle,
            requests,
            reference_queries: ReferenceQueries::default(),
        })
    }

    /// Rejects an agent that follows another cluster, or that is ahead of this one. An agent must
    /// never go back to a lower epoch or generation.
    fn check_epoch(
        &self,
        node: &NodeId,
        group: &GroupName,
        hello: &pb::Hello,
    ) -> Result<(), Fault> {
        let (epoch, generation, is_approved) = self.member.with_state(|state| {
            let is_approved = state.approved.get(node) == Some(&hello.epoch);
            (state.epoch, state.generation, is_approved)
        });

        // An agent that never belonged to a cluster sends epoch 0, and may join this one.
        let follows_other_cluster = hello.epoch != 0 && hello.epoch != epoch;
        if follows_other_cluster && !is_approved {
            let record =
                rejected_agent(RejectReason::Epoch, hello, group.clone(), self.member.now());
            self.member.inventory.record_rejection(node, record);
            return Err(Fault::new(
                Code::EPOCH_CHANGED,
                format!(
                    "node {node} belongs to the cluster of epoch {}, but this cluster has epoch \
                     {epoch}: it was restored from a backup. To move the node here, which \
                     changes nothing on it: kctl node approve {node}",
                    hello.epoch
                ),
            ));
        }
        if hello.epoch == epoch && hello.generation > generation {
            return Err(Fault::new(
                Code::AGENT_AHEAD,
                format!(
                    "node {node} has already seen generation {} of epoch {}, but this cluster \
                     is only at generation {generation} of epoch {epoch}",
                    hello.generation, hello.epoch
                ),
            ));
        }
        Ok(())
    }

    /// Returns why a connecting agent needs a user's approval; `None` if it may speak for the node.
    fn reject_reason(&self, node: &NodeId, hello: &pb::Hello) -> Option<RejectReason> {
        let connected = self.member.inventory.is_connected(node);
        let last_reported_generation = self.member.inventory.observed_generation(node);
        let nonce = &hello.install_nonce;
        let boot = hello.boot_counter;
        self.member.with_state(|state| {
            find_reject_reason(
                state,
                node,
                nonce,
                boot,
                hello.generation,
                last_reported_generation,
                connected,
            )
        })
    }

    /// Rejects an agent that is not the registered one of its node, and records the rejection for
    /// `kctl node approve`. Returns the command that adds a new ephemeral node.
    fn check_installation(
        &self,
        node: &NodeId,
        group: &GroupName,
        hello: &pb::Hello,
        status: &NodeStatus,
    ) -> Result<Option<Box<Command>>, Fault> {
        let reject_reason = self.reject_reason(node, hello);
        match self.classify_arrival(node, group, hello, status, reject_reason)? {
            Some(Arrival::New(command)) => return Ok(Some(command)),
            // A former agent of this name may still write to Kong's database. This one retries.
            Some(Arrival::Early(fault)) => return Err(fault),
            // Another agent is connected under this name.
            Some(Arrival::Clone(fault)) => {
                self.member.inventory.record_clone(node, self.member.now());
                return Err(fault);
            }
            // Other ephemeral nodes follow the same rule as permanent ones.
            Some(Arrival::Known | Arrival::Rejected(_)) | None => {}
        }

        if let Some(reason) = reject_reason {
            self.member.inventory.record_rejection(
                node,
                rejected_agent(reason, hello, group.clone(), self.member.now()),
            );
            return Err(approval_required(node, reason));
        }
        Ok(None)
    }

    /// Decides how to treat the agent of an ephemeral node; `None` for any other node.
    fn classify_arrival(
        &self,
        node: &NodeId,
        group: &GroupName,
        hello: &pb::Hello,
        status: &NodeStatus,
        reject_reason: Option<RejectReason>,
    ) -> Result<Option<Arrival>, Fault> {
        let Some(settings) = &hello.ephemeral else {
            return Ok(None);
        };
        let start = AgentStart {
            nonce: hello.install_nonce.clone(),
            boot: hello.boot_counter,
        };
        let agent = ephemeral::parse_agent(group.clone(), start, settings)?;

        let connected = self.member.inventory.is_connected(node);
        let newcomer = Newcomer {
            node,
            agent,
            kong: &status.kong,
            mismatch: reject_reason,
            connected,
        };
        Ok(Some(self.member.view(|sources| {
            decide_arrival(sources.state, sources.fleet, sources.now, newcomer)
        })))
    }

    /// Commits the node's registration, if it is new or changed.
    pub(super) async fn register(
        &self,
        node: &NodeId,
        identity: &Identity,
        status: &NodeStatus,
    ) -> Result<(), Fault> {
        let command = self.member.with_state(|state| {
            plan_registration(
                state,
                node,
                &identity.group,
                &identity.nonce,
                identity.boot,
                identity.format,
                &status.kong,
            )
        });
        if let Some(command) = command {
            // The session has checked its caller in `admit`.
            self.member.propose_as_control_plane(command).await?;
        }
        Ok(())
    }
}

/// The record of an agent that is rejected until a person approves it.
fn rejected_agent(
    why: RejectReason,
    hello: &pb::Hello,
    group: GroupName,
    now: Timestamp,
) -> RejectedAgent {
    RejectedAgent {
        why,
        epoch: hello.epoch,
        nonce: hello.install_nonce.clone(),
        boot: hello.boot_counter,
        group,
        last_attempt_at: now,
    }
}

/// The answer to an agent that needs a person's approval.
fn approval_required(node: &NodeId, reason: RejectReason) -> Fault {
    let message = match reason {
        RejectReason::Decommissioned => format!("node {node} was decommissioned"),
        RejectReason::RolledBack => format!(
            "the agent of node {node} has an older state than the control plane has seen: its \
             disk was rolled back"
        ),
        RejectReason::Installation | RejectReason::Epoch => {
            format!("node {node} is registered with another installation of its agent")
        }
    };
    let hint = format!("to accept this agent: kctl node approve {node}");
    Fault::new(reason.code(), format!("{message}; {hint}")).hint(hint)
}
