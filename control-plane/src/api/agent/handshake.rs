//! Checks the first message of an agent, and registers its node or rejects it.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::proto::agent as pb;
use kctl_shared::spec::NodeStatus;
use kctl_shared::time::Timestamp;
use tokio::sync::mpsc;

use super::AgentStream;
use crate::access::speaks_for;
use crate::api::ephemeral;
use crate::api::maintenance::rejection;
use crate::api::references::ReferenceQueries;
use crate::inventory::{AgentRequest, SessionHandle};
use crate::rollout::ephemeral::{Arrival, Newcomer, arrival};
use crate::rollout::fleet::{AgentBuild, RejectReason, RejectedAgent};
use crate::state::access::check_agent;
use crate::state::ephemeral::AgentStart;
use crate::state::{ClusterState, presented};

pub(super) struct ConnectedAgent {
    pub identity: Identity,
    pub handle: SessionHandle,
    pub asks: mpsc::Receiver<Box<AgentRequest>>,
    pub questions: ReferenceQueries,
}

/// The agent's identity, besides its node id.
pub(super) struct Identity {
    group: GroupName,
    pub nonce: String,
    boot: u64,
}

impl AgentStream {
    pub(super) async fn welcome(&self, hello: pb::Hello) -> Result<ConnectedAgent, Fault> {
        let node = NodeId::parse(&hello.node)?;
        let group = GroupName::parse(&hello.group)?;
        speaks_for(&self.caller, &hello.node)?;
        let shown = self.caller.certificate();
        if let Some(shown) = shown {
            self.api
                .consensus
                .with_state(|s| check_agent(s, &shown.holder, &group, &hello.install_nonce))?;
        }

        let status: NodeStatus = hello.status.clone().unwrap_or_default().try_into()?;
        let (epoch, generation, approved) = self.api.consensus.with_state(|s| {
            (
                s.epoch,
                s.generation,
                s.approved.get(&node) == Some(&hello.epoch),
            )
        });

        // Epoch 0: the agent never belonged to a cluster, so it joins this one.
        if hello.epoch != 0 && hello.epoch != epoch && !approved {
            self.api
                .inventory
                .refuse(&node, asks(RejectReason::Epoch, &hello, group));
            return Err(Fault::new(
                Code::EPOCH_CHANGED,
                format!(
                    "node {node} belongs to the cluster of epoch {}, but this cluster has epoch {epoch}: it was restored from a backup. \
                     To move the node here, which changes nothing on it: kctl node approve {node}",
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

        let mut stranger = self.api.stranger(&node, &hello);
        let mut arrives = None;
        match self.arrival(&node, &group, &hello, &status, stranger)? {
            None | Some(Arrival::Known | Arrival::Rejected(_)) => {}
            Some(Arrival::New(command)) => (stranger, arrives) = (None, Some(*command)),
            Some(Arrival::Early(fault)) => return Err(fault),
            Some(Arrival::Clone(fault)) => {
                self.api.inventory.found_clone(&node, Timestamp::now());
                return Err(fault);
            }
        }
        if let Some(why) = stranger {
            self.api.inventory.refuse(&node, asks(why, &hello, group));
            return Err(rejection(&node, why));
        }
        self.api.inventory.check_clone(
            &node,
            hello.boot_counter,
            hello.instance,
            Timestamp::now(),
        )?;

        // Register only now, so that an agent that fails a check above does not change the cluster's state.
        let identity = Identity {
            group,
            nonce: hello.install_nonce,
            boot: hello.boot_counter,
        };
        if let Some(command) = arrives {
            self.api.propose_as_control_plane(command).await?;
        }
        self.register(&node, &identity, &status).await?;
        // Share one copy of the name between the state, the session and its reports.
        let known = |s: &ClusterState| s.nodes.get_key_value(&node).map(|(known, _)| known.clone());
        let node = self.api.consensus.with_state(known).unwrap_or(node);

        let now = Timestamp::now();
        let level = Level::reported(hello.feature_level).or(shown.map(|_| Level::TWO));
        let is_supervised = hello.ephemeral.is_some_and(|told| told.supervised);
        let build = AgentBuild {
            version: hello.agent_version.into(),
            level,
            is_supervised,
        };
        let (handle, asks) =
            self.api
                .inventory
                .open(node, hello.boot_counter, hello.instance, build, now)?;
        self.api
            .inventory
            .certify(&handle.node, shown.map(|shown| shown.authority));
        self.api.inventory.ingest(&handle, status, now);
        Ok(ConnectedAgent {
            identity,
            handle,
            asks,
            questions: ReferenceQueries::default(),
        })
    }

    /// What to do with the agent if it is that of an ephemeral node.
    fn arrival(
        &self,
        node: &NodeId,
        group: &GroupName,
        hello: &pb::Hello,
        status: &NodeStatus,
        stranger: Option<RejectReason>,
    ) -> Result<Option<Arrival>, Fault> {
        let Some(told) = &hello.ephemeral else {
            return Ok(None);
        };
        let start = AgentStart {
            nonce: hello.install_nonce.clone(),
            boot: hello.boot_counter,
        };
        let agent = ephemeral::agent(group.clone(), start, told)?;

        let connected = self.api.inventory.is_connected(node);
        let newcomer = Newcomer {
            node,
            agent,
            kong: &status.kong,
            stranger,
            connected,
        };
        Ok(Some(
            self.api
                .publisher
                .view(|s| arrival(s.state, s.fleet, s.now, newcomer)),
        ))
    }

    /// Commits the node's registration, if it is new or changed.
    pub(super) async fn register(
        &self,
        node: &NodeId,
        who: &Identity,
        status: &NodeStatus,
    ) -> Result<(), Fault> {
        let command = self
            .api
            .consensus
            .with_state(|s| presented(s, node, &who.group, &who.nonce, who.boot, &status.kong));
        match command {
            // The session has checked its caller in `welcome`.
            Some(command) => self.api.propose_as_control_plane(command).await.map(drop),
            None => Ok(()),
        }
    }
}

/// The record of an agent that is rejected until a person approves it.
fn asks(why: RejectReason, hello: &pb::Hello, group: GroupName) -> RejectedAgent {
    RejectedAgent {
        why,
        epoch: hello.epoch,
        nonce: hello.install_nonce.clone(),
        boot: hello.boot_counter,
        group,
        since: Timestamp::now(),
    }
}
