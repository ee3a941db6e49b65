//! gRPC services. Each translates a request, asks [`crate::admission`] or the core for a decision, and translates the answer.

mod agent;
mod auth;
mod batch;
mod ca_rotation;
mod cluster;
mod comparisons;
mod configs;
mod entities;
mod ephemeral;
mod import;
mod intervention;
mod maintenance;
mod membership;
mod node;
mod operation;
mod plugin;
mod references;
mod related_groups;
mod tables;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::NodeId;
use kctl_shared::proto::v1::StatusView;
use kctl_shared::time::Timestamp;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::access::identity::MemberIdentity;
use crate::access::{Caller, caller, may_touch, may_use};
use crate::admission::request;
use crate::artifacts::Artifacts;
use crate::inventory::AgentRequest;
use crate::membership::levels::Levels;
use crate::raft::ProposeError;
use crate::state::command::{Command, Event};
use crate::state::maintenance::unknown;
use crate::state::members::MemberAddress;
use crate::state::{LogStamp, apply};
use crate::status_publisher::StatusPublisher;
use crate::vault::Vault;
use crate::views::ViewSources;

pub use agent::AgentApi;
pub use comparisons::Comparisons;
pub use import::max_import_message;

/// The parts of a member that the services use.
#[derive(Clone, Debug)]
pub struct Api {
    pub publisher: StatusPublisher,
    pub artifacts: Artifacts,
    pub vault: Vault,
    pub levels: Levels,
    pub identity: MemberIdentity,
    pub views: watch::Receiver<Arc<StatusView>>,
    /// Questions about plugin configurations that agents are answering.
    pub comparisons: Arc<Comparisons>,
    /// Addresses of this member.
    pub address: MemberAddress,
    pub shutdown: CancellationToken,
}

/// How long a majority may take to confirm the leader.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Most bytes of an error's message and hint on the wire. They may quote a request, and travel in headers. Above 16 KiB a client
/// or a forwarding member drops those, and reports a broken connection.
const MAX_ERROR: usize = 12_000;
const MAX_HINT: usize = 3_000;

/// Cuts a text whose percent-encoded form may be longer than `limit`.
fn shorten(text: &str, limit: usize) -> String {
    let mut encoded = 0;
    let excess = text.char_indices().find(|(_, c)| {
        encoded += if c.is_ascii_alphanumeric() { 1 } else { 3 * c.len_utf8() };
        encoded > limit
    });
    excess.map_or_else(|| text.to_owned(), |(at, _)| format!("{}...", &text[..at]))
}

impl Api {
    /// The present addresses of this member.
    fn own_address(&self) -> MemberAddress {
        let is_encrypted = self.publisher.consensus.with_state(|s| s.access.required);
        if is_encrypted { self.address.clone().encrypted() } else { self.address.clone() }
    }

    fn fail(&self, fault: &Fault) -> Status {
        let leader = if fault.code == Code::NOT_LEADER { self.publisher.leader_url() } else { None };
        let (message, hint) = (shorten(&fault.message, MAX_ERROR), shorten(&fault.hint, MAX_HINT));
        Fault { code: fault.code.clone(), message, hint }.to_status(leader.as_deref())
    }

    fn not_leader(&self) -> Status {
        let fault = match self.publisher.leader_url() {
            Some(url) => {
                Fault::new(Code::NOT_LEADER, format!("this member is a follower; the leader is at {url}"))
            }
            None => Fault::new(
                Code::NO_QUORUM,
                "the cluster has no leader: a majority of the members must be reachable",
            )
            .hint("kctl cluster status"),
        };
        self.fail(&fault)
    }

    /// Waits until the local state includes every acknowledged write. Fails on followers.
    async fn as_leader(&self) -> Result<(), Status> {
        if !self.publisher.leads() {
            return Err(self.not_leader());
        }
        match tokio::time::timeout(READ_TIMEOUT, self.publisher.consensus.linearizable()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.not_leader()),
            Err(_) => Err(self.fail(
                &Fault::new(Code::NO_QUORUM, "a majority of members did not confirm this leader in time")
                    .hint("kctl cluster status"),
            )),
        }
    }

    /// Applies `commands` to a copy of the state and reads the result. A dry run is rejected exactly when the change would be.
    async fn dry_run<R>(
        &self,
        commands: Vec<Command>,
        read: impl FnOnce(ViewSources<'_>) -> R,
    ) -> Result<R, Status> {
        for command in &commands {
            self.may_propose(command).await?;
        }

        let mut state = self.publisher.consensus.with_state(Clone::clone);
        let at = LogStamp { index: state.generation + 1, offset: 0, proposed_at: Timestamp::now() };
        for command in commands {
            apply(&mut state, at, command).map_err(|f| self.fail(&f))?;
        }
        Ok(self.publisher.view(|s| read(ViewSources { state: &state, ..s })))
    }

    /// Sends a request to an agent for the caller. What an agent knows belongs to its group.
    fn ask_agent(&self, node: &NodeId, ask: AgentRequest) -> Result<(), Fault> {
        let group = self.publisher.consensus.with_state(|s| s.nodes.get(node).map(|node| node.group.clone()));
        may_use(&group.ok_or_else(|| unknown(node))?)?;
        self.publisher.inventory.ask(node, ask)
    }

    fn caller(&self) -> Result<Caller, Status> {
        caller().map_err(|f| self.fail(&f))
    }

    /// Checks that the caller may make the change, and that all members understand it.
    async fn may_propose(&self, command: &Command) -> Result<(), Status> {
        self.publisher.consensus.with_state(|s| may_touch(s, command)).map_err(|f| self.fail(&f))?;
        self.require_level_of(command).await
    }

    async fn require_level_of(&self, command: &Command) -> Result<(), Status> {
        // Boxed: this future is rarely needed, and inline it would enlarge the future of every session.
        Box::pin(self.levels.require(command.level())).await.map_err(|f| self.fail(&f))
    }

    /// Commits a change in the name of the request's caller.
    async fn propose(&self, command: Command) -> Result<Vec<Event>, Status> {
        self.may_propose(&command).await?;
        let author = self.caller()?.name;
        self.commit_by(author, command).await
    }

    /// Commits a decision of the control plane itself. It checks no caller's rights.
    async fn propose_as_control_plane(&self, command: Command) -> Result<Vec<Event>, Status> {
        self.require_level_of(&command).await?;
        self.commit_by(crate::state::CONTROL_PLANE.into(), command).await
    }

    async fn commit_by(&self, author: String, command: Command) -> Result<Vec<Event>, Status> {
        match self.publisher.consensus.propose_by(vec![command], author).await {
            Ok(mut outcomes) => match outcomes.pop() {
                Some(Ok(events)) => Ok(events),
                Some(Err(rejection)) => Err(self.fail(&rejection)),
                None => Err(self.fail(&Fault::new(Code::INTERNAL, "an entry without outcome"))),
            },
            Err(ProposeError::NotLeader { .. }) => Err(self.not_leader()),
            Err(error) => Err(self.fail(
                &Fault::new(Code::NO_QUORUM, format!("{error}; the change may or may not have taken effect"))
                    .hint("repeat the command with the same --request-id"),
            )),
        }
    }
}
