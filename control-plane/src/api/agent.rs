//! Serves the stream of one node agent.
//!
//! One task serves each stream. After the [`handshake`], it stores the agent's [`reports`] in the
//! *inventory*, the leader's in-memory table of nodes. It sends the node's desired state (*spec*)
//! whenever that changes, in the form for the agent's protocol version (*feature level*). Only a
//! leader that a quorum confirms serves agents; the stream ends when it loses leadership.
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

use futures_util::Stream;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as FromAgent;
use kctl_protocol::proto::agent::agent_service_server::AgentService;
use kctl_protocol::proto::agent::control_message::Body as ToAgent;
use kctl_protocol::time::Timestamp;
use kctl_rollout::lease::LEASE_MS;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use crate::access::{Caller, FORWARDED, caller};
use entities::Chunks;
use handshake::ConnectedAgent;
use reports::heartbeat_ms;
use updates::LastSent;

/// Time limit for an agent to introduce itself after connecting.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages queued for one agent. Each spec is complete, so few are ever queued.
const QUEUE_CAPACITY: usize = 4;

#[derive(Clone, Debug)]
pub struct AgentApi(pub Arc<Api>);

/// Messages are boxed, because tokio allocates dozens of slots for a channel of any capacity.
type Outgoing = mpsc::Sender<Box<pb::ControlMessage>>;

impl AgentService for AgentApi {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<pb::ControlMessage, Status>> + Send>>;

    async fn save_entities(
        &self,
        request: Request<Streaming<pb::SaveEntitiesMessage>>,
    ) -> Result<Response<pb::SaveEntitiesResponse>, Status> {
        self.0.receive_entities(request.into_inner()).await
    }

    type FetchEntitiesStream = Chunks;

    async fn fetch_entities(
        &self,
        request: Request<pb::EntityWork>,
    ) -> Result<Response<Self::FetchEntitiesStream>, Status> {
        Ok(Response::new(
            self.0.stream_entities(request.into_inner()).await?,
        ))
    }

    type FetchConfigsStream = Chunks;

    async fn fetch_configs(
        &self,
        request: Request<pb::ConfigWork>,
    ) -> Result<Response<Self::FetchConfigsStream>, Status> {
        Ok(Response::new(
            self.0.stream_configs(request.into_inner()).await?,
        ))
    }

    async fn answer_configs(
        &self,
        request: Request<Streaming<pb::ConfigAnswerMessage>>,
    ) -> Result<Response<pb::ConfigAnswered>, Status> {
        self.0.receive_config_answer(request.into_inner()).await
    }

    async fn goodbye(
        &self,
        request: Request<pb::GoodbyeRequest>,
    ) -> Result<Response<pb::GoodbyeResponse>, Status> {
        Ok(Response::new(self.0.goodbye(request.into_inner()).await?))
    }

    async fn boot_spec(
        &self,
        request: Request<pb::BootRequest>,
    ) -> Result<Response<pb::BootSpecResponse>, Status> {
        Ok(Response::new(self.0.boot_spec(request.get_ref()).await?))
    }

    type BootArtifactStream = Chunks;

    async fn boot_artifact(
        &self,
        request: Request<pb::BootRequest>,
    ) -> Result<Response<Chunks>, Status> {
        Ok(Response::new(
            self.0.boot_artifact(request.get_ref()).await?,
        ))
    }

    async fn report_failed_start(
        &self,
        request: Request<pb::FailedStartRequest>,
    ) -> Result<Response<pb::FailedStartResponse>, Status> {
        Ok(Response::new(
            self.0.report_failed_start(request.into_inner()).await?,
        ))
    }

    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (outgoing, stream) = mpsc::channel(QUEUE_CAPACITY);
        let session = AgentStream {
            api: self.0.clone(),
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

/// The session is over, because the agent has gone or must connect again.
struct SessionEnded;

/// The leader's end of one agent's stream.
struct AgentStream {
    api: Arc<Api>,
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
        let leader = if self.api.publisher.is_leader() {
            String::new()
        } else {
            self.api.publisher.leader_url().unwrap_or_default()
        };
        let members = self
            .api
            .consensus
            .watch_agent_updates()
            .borrow()
            .members
            .to_vec();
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
        self.api.inventory.close(&agent.handle, Timestamp::now());
        tracing::info!(node = %agent.handle.node, "agent disconnected");
    }

    /// Admits the agent, or tells it why not.
    async fn handshake(
        &self,
        incoming: &mut Streaming<pb::AgentMessage>,
    ) -> Option<ConnectedAgent> {
        if self.api.confirm_leadership().await.is_err() {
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
        let consensus = &self.api.consensus;
        pb::Welcome {
            epoch: consensus.with_state(|state| state.epoch),
            term: consensus.term(),
            member: consensus.id(),
            heartbeat_ms: heartbeat_ms(self.api.inventory.session_count()),
            lease_ms: LEASE_MS as u32,
            http: if self.is_forwarded {
                String::new()
            } else {
                self.api.own_address().http
            },
        }
    }

    /// Runs until either side ends the session.
    async fn serve(
        &self,
        agent: &mut ConnectedAgent,
        incoming: &mut Streaming<pb::AgentMessage>,
    ) -> Result<(), SessionEnded> {
        let Api {
            consensus,
            inventory,
            ..
        } = &*self.api;
        let node = agent.handle.node.clone();
        // Kept for the whole session, because a new heartbeat interval is sent as another welcome.
        let mut welcome = self.build_welcome();
        self.send(ToAgent::Welcome(welcome.clone())).await?;

        let mut updates = consensus.watch_agent_updates();
        // Makes the first round of the loop send everything.
        updates.mark_changed();
        let mut last_sent = LastSent::default();
        let mut agent_level = None;
        // Created outside the loop: each new wait takes a lock that all sessions share.
        let mut shutdown = pin!(self.api.shutdown.cancelled());
        let mut deposed = pin!(consensus.wait_until_deposed());

        loop {
            // The feature level of an old agent may only become known during the session. Then go
            // through the updates again, because the level decides which ones the agent gets.
            if agent_level.is_none() {
                agent_level = inventory.with_fleet(|fleet| fleet.level(&node));
                if agent_level.is_some() {
                    updates.mark_changed();
                }
            }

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
                    Box::pin(self.send_changed_trust(agent_level, &latest.trusted, &mut last_sent))
                        .await?;
                    Box::pin(self.send_changes(agent, agent_level, latest.members, &mut last_sent))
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
