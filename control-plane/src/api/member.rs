//! The steps that all handlers share. A handler first confirms that this member leads, and then
//! reads the state, proposes commands, or tries them in a dry run.

use std::sync::Arc;
use std::time::Duration;

use kctl_admission::formats;
use kctl_inventory::{AgentRequest, Inventory};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::runtime::Poller;
use kctl_protocol::time::Timestamp;
use kctl_raft::{Consensus, ProposeError};
use kctl_rollout::fleet::Liveness;
use kctl_state::state::command::Event;
use kctl_state::state::maintenance::unknown_node;
use kctl_state::state::members::MemberAddress;
use kctl_state::state::{ClusterState, Command, LogStamp, apply};
use kctl_storage::vault::Vault;
use kctl_views::ViewSources;
use tonic::Request;

use crate::access::{caller, ensure_command_allowed, ensure_group_allowed};
use crate::status_publisher::StatusPublisher;

/// How long a majority may take to confirm the leader.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new leader waits for the agents' first reports.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(10);
const REPORTS_POLL: Duration = Duration::from_millis(200);

pub struct LocalMember {
    pub consensus: Consensus,
    /// The connections and reports of agents.
    pub inventory: Arc<Inventory>,
    pub publisher: StatusPublisher,
    pub configured_address: MemberAddress,
    pub vault: Vault,
}

impl LocalMember {
    pub fn with_state<R>(&self, read: impl FnOnce(&ClusterState) -> R) -> R {
        self.consensus.with_state(read)
    }

    /// The time of the cluster's clock, which all waits use.
    pub fn now(&self) -> Timestamp {
        self.consensus.now()
    }

    /// Reads the state together with the agents' reports.
    pub fn view<R>(&self, read: impl FnOnce(ViewSources<'_>) -> R) -> R {
        self.publisher.view(read)
    }

    /// The present addresses of this member.
    pub fn own_address(&self) -> MemberAddress {
        let is_encrypted = self.with_state(|state| state.access.required);
        if is_encrypted {
            self.configured_address.clone().encrypted()
        } else {
            self.configured_address.clone()
        }
    }

    pub fn not_leader(&self) -> Fault {
        match self.consensus.leader_url() {
            Some(url) => Fault::new(
                Code::NOT_LEADER,
                format!("this member is a follower; the leader is at {url}"),
            ),
            None => Fault::new(
                Code::NO_QUORUM,
                "the cluster has no leader: a majority of the members must be reachable",
            )
            .hint("kctl cluster status"),
        }
    }

    /// Waits until the local state includes every acknowledged write. Fails on followers.
    pub async fn confirm_leadership(&self) -> Result<(), Fault> {
        if !self.consensus.is_leader() {
            return Err(self.not_leader());
        }
        match tokio::time::timeout(READ_TIMEOUT, self.consensus.ensure_linearizable()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.not_leader()),
            Err(_) => Err(Fault::new(
                Code::NO_QUORUM,
                "a majority of members did not confirm this leader in time",
            )
            .hint("kctl cluster status")),
        }
    }

    /// Confirms leadership as [`Self::confirm_leadership`] does, and unwraps the request's message.
    pub async fn accept_as_leader<T>(&self, request: Request<T>) -> Result<T, Fault> {
        self.confirm_leadership().await?;
        Ok(request.into_inner())
    }

    /// Rejects a new change in a group that has an agent of another format.
    pub fn ensure_may_begin(&self, group: &str, request_id: &str) -> Result<(), Fault> {
        self.with_state(|state| formats::ensure_may_begin(state, group, request_id))
    }

    /// After an election, waits for the first reports of the group's agents.
    pub async fn wait_for_reports(&self, group: &GroupName) {
        let have_all_reported = || {
            self.view(|sources| {
                let mut nodes = sources.state.staying_nodes_of(group);
                nodes
                    .all(|(node, _)| sources.fleet.liveness(node, sources.now) != Liveness::Unknown)
            })
        };
        Poller::every(REPORTS_POLL)
            .for_at_most(REPORTS_TIMEOUT)
            .until(have_all_reported)
            .await;
    }

    /// Applies `commands` to a copy of the state and reads the result. A dry run is rejected
    /// exactly when the change would be.
    pub async fn dry_run<R>(
        &self,
        commands: Vec<Command>,
        read: impl FnOnce(ViewSources<'_>) -> R,
    ) -> Result<R, Fault> {
        for command in &commands {
            self.with_state(|state| ensure_command_allowed(state, command))?;
        }

        let mut state = self.with_state(Clone::clone);
        // A dry run has no log entry, so make up a position after the last change of a spec.
        let at = LogStamp {
            index: state.generation + 1,
            offset: 0,
            proposed_at: self.now(),
        };
        for command in commands {
            apply(&mut state, at, command)?;
        }
        Ok(self.view(|sources| {
            read(ViewSources {
                state: &state,
                ..sources
            })
        }))
    }

    /// Sends a request to an agent, if the caller has access to the node's group.
    pub fn ask_agent(&self, node: &NodeId, request: AgentRequest) -> Result<(), Fault> {
        let group = self.with_state(|state| state.nodes.get(node).map(|node| node.group.clone()));
        ensure_group_allowed(&group.ok_or_else(|| unknown_node(node))?)?;
        self.inventory.send_request(node, request)
    }

    /// Commits a change in the name of the request's caller.
    pub async fn propose(&self, command: Command) -> Result<Vec<Event>, Fault> {
        self.with_state(|state| ensure_command_allowed(state, &command))?;
        self.commit_by(caller()?.name, command).await
    }

    /// Commits the commands one by one, or tries them in a dry run. Then reads the resulting state.
    pub async fn propose_or_dry_run<R>(
        &self,
        commands: Vec<Command>,
        dry_run: bool,
        read: impl FnOnce(ViewSources<'_>) -> R,
    ) -> Result<R, Fault> {
        if dry_run {
            return self.dry_run(commands, read).await;
        }
        for command in commands {
            self.propose(command).await?;
        }
        Ok(self.view(read))
    }

    /// Commits a decision of the control plane itself. It checks no caller's rights.
    pub async fn propose_as_control_plane(&self, command: Command) -> Result<Vec<Event>, Fault> {
        self.commit_by(kctl_state::state::CONTROL_PLANE.into(), command)
            .await
    }

    async fn commit_by(&self, author: String, mut command: Command) -> Result<Vec<Event>, Fault> {
        super::probes::seal(&self.vault, &mut command).await?;
        match self.consensus.propose_by(vec![command], author).await {
            // Each command has one outcome: its events, or the state machine's rejection.
            Ok(mut outcomes) => outcomes
                .pop()
                .ok_or_else(|| Fault::new(Code::INTERNAL, "an entry without outcome"))?,
            Err(ProposeError::NotLeader) => Err(self.not_leader()),
            Err(error) => Err(Fault::new(
                Code::NO_QUORUM,
                format!("{error}; the change may or may not have taken effect"),
            )
            .hint("repeat the command with the same --request-id")),
        }
    }
}
