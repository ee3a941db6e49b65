//! Serves the stream of one node agent.
//!
//! One task serves each stream. After the [`handshake`], it stores the agent's [`reports`] in the
//! leader's in-memory table of nodes. It sends the node's desired state (*spec*) whenever that
//! changes. Only a leader that a quorum confirms serves agents; the stream ends when it loses
//! leadership.
//!
//! A leader may serve thousands of agents, so a session must be cheap:
//!
//! - A task wakes only for log entries that may change its spec.
//! - Heartbeats become slower as more agents connect.
//! - A future is as large as its largest step, so the task boxes messages and the work on them.
//!   While it waits, it holds only its own state.

mod configs;
mod entities;
mod ephemeral;
mod handshake;
mod reports;
mod updates;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use kctl_protocol::codec::chunks;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as FromAgent;
use kctl_protocol::proto::agent::agent_service_server::AgentService;
use kctl_protocol::proto::agent::control_message::Body as ToAgent;
use kctl_rollout::lease::LEASE_MS;
use kctl_storage::artifacts::Artifacts;
use kctl_storage::vault::Vault;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::LocalMember;
use crate::access::{Caller, FORWARDED, caller};
use crate::api::comparisons::OpenQuestions;
use handshake::ConnectedAgent;
use reports::heartbeat_ms;
use updates::LastSent;

/// Time limit for an agent to introduce itself after connecting.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages queued for one agent. Each spec is complete, so few are ever queued.
const QUEUE_CAPACITY: usize = 4;

pub struct AgentApi {
    pub member: Arc<LocalMember>,
    pub artifacts: Artifacts,
    pub vault: Vault,
    pub questions: Arc<Mutex<OpenQuestions>>,
    pub shutdown: CancellationToken,
}

type Chunks = Pin<Box<dyn Stream<Item = Result<pb::EntityChunk, Status>> + Send>>;

/// Messages are boxed, because tokio allocates dozens of slots for a channel of any capacity.
type Outgoing = mpsc::Sender<Box<pb::ControlMessage>>;

impl AgentService for AgentApi {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<pb::ControlMessage, Status>> + Send>>;

    async fn save_entities(
        &self,
        request: Request<Streaming<pb::SaveEntitiesMessage>>,
    ) -> Result<Response<pb::SaveEntitiesResponse>, Status> {
        entities::receive(&self.member, &self.vault, request.into_inner()).await
    }

    type FetchEntitiesStream = Chunks;

    async fn fetch_entities(
        &self,
        request: Request<pb::EntityWork>,
    ) -> Result<Response<Self::FetchEntitiesStream>, Status> {
        let bytes = entities::load(&self.member, &self.vault, request.into_inner()).await?;
        Ok(stream_chunks(&bytes))
    }

    type FetchConfigsStream = Chunks;

    async fn fetch_configs(
        &self,
        request: Request<pb::ConfigWork>,
    ) -> Result<Response<Self::FetchConfigsStream>, Status> {
        let work = request.into_inner();
        let bytes = configs::load(&self.member, &self.vault, &self.questions, work).await?;
        Ok(stream_chunks(&bytes))
    }

    async fn answer_configs(
        &self,
        request: Request<Streaming<pb::ConfigAnswerMessage>>,
    ) -> Result<Response<pb::ConfigAnswered>, Status> {
        let stream = request.into_inner();
        configs::receive_answer(&self.member, &self.vault, &self.questions, stream).await
    }

    async fn goodbye(
        &self,
        request: Request<pb::GoodbyeRequest>,
    ) -> Result<Response<pb::GoodbyeResponse>, Status> {
        ephemeral::forget(&self.member, request.into_inner()).await?;
        Ok(Response::new(pb::GoodbyeResponse {}))
    }

    async fn boot_spec(
        &self,
        request: Request<pb::BootRequest>,
    ) -> Result<Response<pb::BootSpecResponse>, Status> {
        let (spec, current) = ephemeral::build_spec(&self.member, request.get_ref()).await?;
        let spec = Some((&spec).into());
        Ok(Response::new(pb::BootSpecResponse { spec, current }))
    }

    type BootArtifactStream = Chunks;

    async fn boot_artifact(
        &self,
        request: Request<pb::BootRequest>,
    ) -> Result<Response<Chunks>, Status> {
        let digest = ephemeral::find_release(&self.member, request.get_ref()).await?;
        let pieces = self.artifacts.open_release(&digest).await?.pieces();
        let chunks = pieces.map(|data| Ok(pb::EntityChunk { data: data?.into() }));
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn report_failed_start(
        &self,
        request: Request<pb::FailedStartRequest>,
    ) -> Result<Response<pb::FailedStartResponse>, Status> {
        ephemeral::record_failed_start(&self.member, request.into_inner()).await?;
        Ok(Response::new(pb::FailedStartResponse {}))
    }

    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (outgoing, stream) = mpsc::channel(QUEUE_CAPACITY);
        let session = AgentStream {
            member: self.member.clone(),
            shutdown: self.shutdown.clone(),
            caller: caller()?,
            outgoing,
            is_forwarded: request.metadata().contains_key(FORWARDED),
        };
        tokio::spawn(session.run(request.into_inner()));
        Ok(Response::new(Box::pin(
            ReceiverStream::new(stream).map(|message| Ok(*message)),
        )))
    }
}

fn stream_chunks(bytes: &Bytes) -> Response<Chunks> {
    let messages = chunks(bytes).map(|data| {
        Ok(pb::EntityChunk {
            data: data.to_vec(),
        })
    });
    Response::new(Box::pin(tokio_stream::iter(messages)))
}

const NO_HEADER: &str = "the message stream does not start with a header";

fn bad_message(message: &str) -> Status {
    Fault::new(Code::BAD_MESSAGE, message).into()
}

/// The session is over, because the agent has gone or must connect again.
struct SessionEnded;

/// The leader's end of one agent's stream.
struct AgentStream {
    member: Arc<LocalMember>,
    shutdown: CancellationToken,
    caller: Caller,
    outgoing: Outgoing,
    /// A follower forwards the stream. The agent cannot reach this member, so it must not be sent
    /// to its HTTP port for artifacts.
    is_forwarded: bool,
}

impl AgentStream {
    fn send(&self, body: ToAgent) -> impl Future<Output = Result<(), SessionEnded>> {
        let message = Box::new(pb::ControlMessage { body: Some(body) });
        async { self.outgoing.send(message).await.map_err(|_| SessionEnded) }
    }

    /// Tells the agent to connect elsewhere. A member without a quorum may still take itself
    /// for the leader. It then names no leader, so that it does not send the agent back to itself.
    async fn redirect_to_leader(&self) {
        let consensus = &self.member.consensus;
        let leader = if consensus.is_leader() {
            String::new()
        } else {
            consensus.leader_url().unwrap_or_default()
        };
        let members = consensus.watch_agent_updates().borrow().members.to_vec();
        let _agent_may_be_gone = self
            .send(ToAgent::NotLeader(pb::NotLeader { leader, members }))
            .await;
    }

    async fn run(self, mut incoming: Streaming<pb::AgentMessage>) {
        let Some(mut agent) = Box::pin(self.handshake(&mut incoming)).await else {
            return;
        };
        tracing::info!(node = %agent.handle.node, "agent connected");
        let _ended = self.serve(&mut agent, &mut incoming).await;
        self.member
            .inventory
            .close(&agent.handle, self.member.now());
        tracing::info!(node = %agent.handle.node, "agent disconnected");
    }

    /// Admits the agent, or tells it why not.
    async fn handshake(
        &self,
        incoming: &mut Streaming<pb::AgentMessage>,
    ) -> Option<ConnectedAgent> {
        if self.member.confirm_leadership().await.is_err() {
            self.redirect_to_leader().await;
            return None;
        }
        // The session ends without an answer if the agent is silent, gone, or does not say hello.
        let Ok(Some(first)) = tokio::time::timeout(HELLO_TIMEOUT, receive(incoming)).await else {
            return None;
        };
        let FromAgent::Hello(hello) = *first else {
            return None;
        };

        match self.admit(hello).await {
            Ok(agent) => return Some(agent),
            Err(Fault {
                code: Code::NOT_LEADER | Code::NO_QUORUM,
                ..
            }) => self.redirect_to_leader().await,
            Err(fault) => {
                tracing::warn!(%fault, "agent rejected");
                let refused = pb::Refused {
                    code: fault.code.into(),
                    message: fault.message,
                };
                let _agent_may_be_gone = self.send(ToAgent::Refused(refused)).await;
            }
        }
        None
    }

    /// The first message to an admitted agent.
    fn build_welcome(&self) -> pb::Welcome {
        let consensus = &self.member.consensus;
        pb::Welcome {
            epoch: consensus.with_state(|state| state.epoch),
            term: consensus.term(),
            member: consensus.id(),
            heartbeat_ms: heartbeat_ms(self.member.inventory.session_count()),
            lease_ms: LEASE_MS as u32,
            http: if self.is_forwarded {
                String::new()
            } else {
                self.member.own_address().http
            },
        }
    }

    /// Runs until either side ends the session.
    async fn serve(
        &self,
        agent: &mut ConnectedAgent,
        incoming: &mut Streaming<pb::AgentMessage>,
    ) -> Result<(), SessionEnded> {
        let consensus = &self.member.consensus;
        // Kept for the whole session, because a new heartbeat interval is sent as another welcome.
        let mut welcome = self.build_welcome();
        self.send(ToAgent::Welcome(welcome.clone())).await?;

        let mut updates = consensus.watch_agent_updates();
        // Makes the first round of the loop send everything.
        updates.mark_changed();
        let mut last_sent = LastSent::default();
        // Created outside the loop: each new wait takes a lock that all sessions share.
        let mut shutdown = pin!(self.shutdown.cancelled());
        let mut deposed = pin!(consensus.wait_until_deposed());

        loop {
            // All arms are cancel-safe: watches keep their value, and tonic's `message()` keeps a
            // partly read frame.
            tokio::select! {
                () = &mut shutdown => break,
                () = agent.handle.replaced.cancelled() => break,
                () = &mut deposed => {
                    self.redirect_to_leader().await;
                    break;
                }
                changed = updates.changed() => {
                    changed.map_err(|_| SessionEnded)?;
                    let latest = updates.borrow_and_update().clone();
                    // First the certificate authorities, then the members and the spec.
                    Box::pin(self.send_changed_trust(&latest.trusted, &mut last_sent))
                        .await?;
                    Box::pin(self.send_changes(agent, latest.members, &mut last_sent))
                        .await?;
                }
                // An API handler has a one-time request for the agent, such as to upload a plugin.
                request = agent.requests.recv() => {
                    let Some(request) = request else { break };
                    // `register` builds the message, and remembers who waits for its answer.
                    self.send(agent.reference_queries.register(*request)).await?;
                }
                body = receive(incoming) => {
                    let Some(body) = body else { break };
                    Box::pin(self.handle_message(agent, body, &mut welcome)).await?;
                }
            }
        }
        Ok(())
    }
}

/// The next message of an agent; `None` if it has no body, or the stream has ended or failed.
/// Cancel-safe.
async fn receive(incoming: &mut Streaming<pb::AgentMessage>) -> Option<Box<FromAgent>> {
    match incoming.message().await {
        Ok(Some(message)) => message.body.map(Box::new),
        Ok(None) | Err(_) => None,
    }
}
