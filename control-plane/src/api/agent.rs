//! Serves the stream of one node agent.
//!
//! One task per stream puts the agent's reports into the inventory and sends the node's spec whenever its hash changed.
//! Only a leader that a quorum confirms serves agents; the stream ends when it loses leadership.
//!
//! To save work with many agents, a task wakes only for log entries that may change its spec, and heartbeats become
//! slower, up to 5 s. A future is as large as its largest step, so the task boxes messages and the work on them: while it waits, it
//! holds only its own state.

mod handshake;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use kctl_shared::certificate::CertificateReport;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::nonce;
use kctl_shared::proto::agent::control_message::Body as Down;
use kctl_shared::proto::agent::{
    self as pb, agent_message::Body as Up, agent_service_server::AgentService,
};
use kctl_shared::spec::NodeStatus;
use kctl_shared::time::Timestamp;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use super::entities::Chunks;
use crate::access::{Caller, FORWARDED, caller};
use crate::desired::node_spec;
use crate::rollout::detach::LEASE_MS;
use crate::rollout::fleet::Fleet;
use crate::rollout::migrations::may_finish;
use crate::state::ClusterState;
use crate::state::model::Node;
use handshake::ConnectedAgent;

/// Interval of an agent's heartbeats in milliseconds: with few agents, and at most. The lease of an entity task and the
/// age at which a node is suspected tolerate two of the longest intervals.
const HEARTBEAT_MS: (u32, u32) = (2_000, 5_000);
/// Most heartbeats a second that the leader wants to receive. They take a few hundredths of a core.
const HEARTBEATS: u32 = 1_000;
/// Time limit for an agent to introduce itself after connecting.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages queued for one agent. Each spec is complete, so few are ever queued.
const QUEUE: usize = 4;

#[derive(Clone, Debug)]
pub struct AgentApi(pub Arc<Api>);

/// Boxed, because the channel of each of thousands of agents has room for dozens of messages.
type Outgoing = mpsc::Sender<Box<pb::ControlMessage>>;

#[tonic::async_trait]
impl AgentService for AgentApi {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<pb::ControlMessage, Status>> + Send>>;

    async fn save_entities(
        &self,
        r: Request<Streaming<pb::SaveEntitiesMessage>>,
    ) -> Result<Response<pb::SaveEntitiesResponse>, Status> {
        self.0.take_entities(r.into_inner()).await
    }

    type FetchEntitiesStream = Chunks;

    async fn fetch_entities(
        &self,
        r: Request<pb::EntityWork>,
    ) -> Result<Response<Self::FetchEntitiesStream>, Status> {
        Ok(Response::new(self.0.give_entities(r.into_inner()).await?))
    }

    type FetchConfigsStream = Chunks;

    async fn fetch_configs(
        &self,
        r: Request<pb::ConfigWork>,
    ) -> Result<Response<Self::FetchConfigsStream>, Status> {
        Ok(Response::new(self.0.give_configs(r.into_inner()).await?))
    }

    async fn answer_configs(
        &self,
        r: Request<Streaming<pb::ConfigAnswerMessage>>,
    ) -> Result<Response<pb::ConfigAnswered>, Status> {
        self.0.take_answer(r.into_inner()).await
    }

    async fn goodbye(
        &self,
        r: Request<pb::GoodbyeRequest>,
    ) -> Result<Response<pb::GoodbyeResponse>, Status> {
        Ok(Response::new(self.0.goodbye(r.into_inner()).await?))
    }

    async fn boot_spec(
        &self,
        r: Request<pb::BootRequest>,
    ) -> Result<Response<pb::BootSpecResponse>, Status> {
        Ok(Response::new(self.0.boot_spec(r.get_ref()).await?))
    }

    type BootArtifactStream = Chunks;

    async fn boot_artifact(&self, r: Request<pb::BootRequest>) -> Result<Response<Chunks>, Status> {
        Ok(Response::new(self.0.boot_artifact(r.get_ref()).await?))
    }

    async fn report_failed_start(
        &self,
        r: Request<pb::FailedStartRequest>,
    ) -> Result<Response<pb::FailedStartResponse>, Status> {
        Ok(Response::new(
            self.0.report_failed_start(r.into_inner()).await?,
        ))
    }

    async fn session(
        &self,
        r: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (out, stream) = mpsc::channel(QUEUE);
        let session = AgentStream {
            api: self.0.clone(),
            caller: caller()?,
            out,
            is_forwarded: r.metadata().contains_key(FORWARDED),
        };
        tokio::spawn(session.run(r.into_inner()));
        Ok(Response::new(Box::pin(
            ReceiverStream::new(stream).map(|message| Ok(*message)),
        )))
    }
}

struct AgentStream {
    api: Arc<Api>,
    caller: Caller,
    out: Outgoing,
    /// The agent cannot reach this member, so it must not be sent to its HTTP port for artifacts.
    is_forwarded: bool,
}

impl AgentStream {
    fn send(&self, body: Down) -> impl Future<Output = Result<(), ()>> {
        let message = Box::new(pb::ControlMessage { body: Some(body) });
        async { self.out.send(message).await.map_err(|_| ()) }
    }

    async fn not_leader(&self) {
        let leader = if self.api.publisher.leads() {
            String::new()
        } else {
            self.api.publisher.leader_url().unwrap_or_default()
        };
        let members = self.api.consensus.watch_decided().borrow().members.to_vec();
        let _gone = self
            .send(Down::NotLeader(pb::NotLeader { leader, members }))
            .await;
    }

    async fn run(self, mut incoming: Streaming<pb::AgentMessage>) {
        let Some(mut peer) = Box::pin(self.greet(&mut incoming)).await else {
            return;
        };
        tracing::info!(node = %peer.handle.node, "agent connected");
        let _ended = self.serve(&mut peer, &mut incoming).await;
        self.api.inventory.close(&peer.handle, Timestamp::now());
        tracing::info!(node = %peer.handle.node, "agent disconnected");
    }

    /// Admits the agent, or tells it why not.
    async fn greet(&self, incoming: &mut Streaming<pb::AgentMessage>) -> Option<ConnectedAgent> {
        if self.api.as_leader().await.is_err() {
            self.not_leader().await;
            return None;
        }
        let first = tokio::time::timeout(HELLO_TIMEOUT, receive(incoming))
            .await
            .ok()??;
        let Up::Hello(hello) = *first else {
            return None;
        };

        match self.welcome(hello).await {
            Ok(peer) => return Some(peer),
            Err(Fault {
                code: Code::NOT_LEADER | Code::NO_QUORUM,
                ..
            }) => self.not_leader().await,
            Err(fault) => {
                tracing::warn!(%fault, "agent rejected");
                let refused = pb::Refused {
                    code: fault.code.into(),
                    message: fault.message,
                };
                let _gone = self.send(Down::Refused(refused)).await;
            }
        }
        None
    }

    /// Runs until either side ends the session.
    async fn serve(
        &self,
        peer: &mut ConnectedAgent,
        incoming: &mut Streaming<pb::AgentMessage>,
    ) -> Result<(), ()> {
        let Api {
            consensus,
            inventory,
            ..
        } = &*self.api;
        let node = peer.handle.node.clone();
        let epoch = consensus.with_state(|s| s.epoch);
        let term = consensus.term();
        let mut welcome = pb::Welcome {
            epoch,
            term,
            member: consensus.id(),
            heartbeat_ms: heartbeat_ms(inventory.sessions()),
            lease_ms: LEASE_MS as u32,
            http: if self.is_forwarded {
                String::new()
            } else {
                self.api.own_address().http
            },
        };
        self.send(Down::Welcome(welcome.clone())).await?;

        let mut decided = consensus.watch_decided();
        decided.mark_changed();
        let mut sent = String::new();
        let mut named: Arc<[String]> = Arc::new([]);
        let mut trusted: Arc<str> = "".into();
        let mut level = None;

        loop {
            if level.is_none() {
                level = inventory.with(|fleet| fleet.level(&node));
                if level.is_some() {
                    decided.mark_changed();
                }
            }
            // All arms are cancel-safe: watches keep their value, and tonic's `message()` keeps a partly read frame.
            tokio::select! {
                () = self.api.shutdown.cancelled() => break,
                () = peer.handle.replaced.cancelled() => break,
                () = consensus.deposed() => {
                    self.not_leader().await;
                    break;
                }
                changed = decided.changed() => {
                    changed.map_err(drop)?;
                    let now = decided.borrow_and_update().clone();
                    // An agent of level 1 ends the session at a message that it does not know.
                    if now.trusted != trusted && level >= Some(Level::TWO) {
                        trusted.clone_from(&now.trusted);
                        self.send(Down::Trust(pb::Trust { trusted: trusted.to_string() })).await?;
                    }
                    Box::pin(self.tell(peer, level, now.members, &mut named, &mut sent)).await?;
                }
                ask = peer.asks.recv() => {
                    let Some(ask) = ask else { break };
                    self.send(peer.questions.put(*ask)).await?;
                }
                body = receive(incoming) => {
                    let Some(body) = body else { break };
                    Box::pin(self.take(peer, body, &mut welcome)).await?;
                }
            }
        }
        Ok(())
    }

    /// Sends the agent the list of members and the spec of its node, each only if it changed.
    async fn tell(
        &self,
        peer: &ConnectedAgent,
        level: Option<Level>,
        urls: Arc<[String]>,
        named: &mut Arc<[String]>,
        sent: &mut String,
    ) -> Result<(), ()> {
        if urls != *named {
            self.send(Down::Members(pb::Members {
                urls: urls.to_vec(),
            }))
            .await?;
            *named = urls;
        }

        let node = &peer.handle.node;
        let is_present = |record: &Node| record.silent_since().is_none();
        let known = |s: &ClusterState| {
            s.nodes
                .get(node)
                .is_some_and(is_present)
                .then(|| node_spec(s, node))
        };
        let Some(spec) = self.api.consensus.with_state(known) else {
            // An ephemeral node that was taken for gone connects again, and arrives anew.
            if nonce::group(&peer.identity.nonce).is_some() {
                return Err(());
            }
            let message = format!("node {node} was decommissioned");
            let refused = pb::Refused {
                code: Code::NODE_DECOMMISSIONED.into(),
                message,
            };
            self.send(Down::Refused(refused)).await?;
            return Err(());
        };
        // A spec without plugins has the same hash, whether the node is released or not.
        let hash = spec.hash();
        let identity = if spec.released {
            format!("{hash} released at {}", spec.generation)
        } else {
            hash.clone()
        };
        if identity == *sent {
            return Ok(());
        }

        // While it is unknown which build of 0.1.0 this is, it gets both forms. Each keeps the first one that it can read.
        let older = level
            .is_none()
            .then(|| spec.clone().at_level(Level::ONE))
            .filter(|older| older.hash() != hash);
        for spec in std::iter::once(spec.at_level(level.unwrap_or(Level::TWO))).chain(older) {
            self.send(Down::Spec((&spec).into())).await?;
        }
        *sent = identity;
        Ok(())
    }

    /// Sends the agent a new heartbeat interval if it changed by a quarter or more.
    async fn pace(&self, welcome: &mut pb::Welcome) -> Result<(), ()> {
        let wanted = heartbeat_ms(self.api.inventory.sessions());
        if wanted.abs_diff(welcome.heartbeat_ms) < wanted / 4 {
            return Ok(());
        }
        welcome.heartbeat_ms = wanted;
        self.send(Down::Welcome(welcome.clone())).await
    }

    /// Whether the node has migrations to finish, and may do so now.
    fn can_finish(&self, peer: &ConnectedAgent) -> bool {
        let began = |fleet: &Fleet| {
            let status = fleet.status(&peer.handle.node);
            status.is_some_and(|s| {
                s.conditions
                    .iter()
                    .any(|c| c.code == Code::MIGRATIONS_UNFINISHED)
            })
        };
        self.api.inventory.with(began)
            && self
                .api
                .publisher
                .view(|s| may_finish(s.state, s.fleet, &peer.handle.node, s.now))
    }

    async fn take(
        &self,
        peer: &mut ConnectedAgent,
        body: Box<Up>,
        welcome: &mut pb::Welcome,
    ) -> Result<(), ()> {
        let now = Timestamp::now();
        match *body {
            Up::Heartbeat(beat) => {
                self.api.inventory.heard(&peer.handle, now);
                if let Some(told) = beat.certificate {
                    let report = CertificateReport::read(
                        told.valid_from_ms,
                        told.valid_until_ms,
                        told.renewal_failure,
                    );
                    self.api.inventory.report_certificate(&peer.handle, report);
                }
                if let Some(pb::KongRocks { versions, modules }) = beat.kong_rocks {
                    let shipped = kctl_shared::spec::Shipped {
                        rocks: versions.into_iter().collect(),
                        modules: modules.into_iter().collect(),
                    };
                    self.api.inventory.report_shipped(&peer.handle, shipped);
                }
                self.send(Down::Ack(pb::Ack { seq: beat.seq })).await?;
                if self.can_finish(peer) {
                    self.send(Down::FinishMigrations(pb::FinishMigrations {}))
                        .await?;
                }
                self.pace(welcome).await
            }
            Up::Status(status) => {
                let status: NodeStatus = status.try_into().map_err(|fault| {
                    tracing::warn!(node = %peer.handle.node, %fault, "cannot decode the agent's status");
                })?;
                Box::pin(self.register(&peer.handle.node, &peer.identity, &status))
                    .await
                    .map_err(|_| ())?;
                self.api.inventory.ingest(&peer.handle, status, now);
                Ok(())
            }
            Up::References(found) => {
                peer.questions.answered(found);
                Ok(())
            }
            Up::Hello(_) => Err(()),
        }
    }
}

/// The next message of an agent; `None` once its stream has ended or failed. Cancel-safe.
async fn receive(incoming: &mut Streaming<pb::AgentMessage>) -> Option<Box<Up>> {
    incoming.message().await.ok()??.body.map(Box::new)
}

/// Heartbeat interval for this number of agents.
fn heartbeat_ms(agents: usize) -> u32 {
    let all = u32::try_from(agents)
        .unwrap_or(u32::MAX)
        .saturating_mul(1_000)
        / HEARTBEATS;
    all.clamp(HEARTBEAT_MS.0, HEARTBEAT_MS.1)
}
