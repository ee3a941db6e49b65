//! The agent's gRPC stream to the leader of the control plane.
//!
//! [`AgentSession::run`] keeps one stream open, and reconnects with backoff when it ends:
//!
//! 1. Choose a member (`search.rs`), and send `Hello` with the node's identity and status.
//! 2. The leader answers `Welcome`. A follower names the leader, or forwards the stream to it.
//! 3. Exchange heartbeats, statuses and specs until the stream ends (`stream.rs`).
//!
//! A *spec* is the node's desired state.

mod downloads;
mod failure_log;
mod search;
mod stream;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use kctl_kong::process::supervised;
use kctl_net::network::{Dialer, REDIRECT_UNLESS};
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::agent::agent_message::Body as AgentBody;
use kctl_protocol::proto::agent::control_message::Body as ControlBody;
use kctl_protocol::spec::{NodeSpec, NodeStatus};
use kctl_reconcile::ledger_state::LedgerState;
use rand::RngExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::certificates::Certificates;
use crate::config::NodeAgentConfig;
use crate::entities::configs;
use crate::entities::references::References;
use crate::leader::{self, CurrentMember, TIMEOUTS};
use crate::members::KnownMembers;
use crate::packages::Packages;
use crate::traffic::Monitor;
pub use downloads::Downloads;
use failure_log::FailureLog;
use search::MemberSearch;
use stream::OpenStream;

/// The pause before a retry is random, so that agents do not all reconnect at once. Its upper limit
/// begins at the base, and doubles with each failure.
const BASE_PAUSE_MS: u64 = 100;
const MIN_PAUSE_MS: u64 = 20;
const MAX_PAUSE_MS: u64 = 2_000;
const MAX_DOUBLINGS: u32 = 6;
/// After more failures than this, the agent pauses even before it follows a redirection.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;
/// Time limit for a member's first answer.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// The search begins at a random position below this, so that agents that start together try
/// different members first.
const START_POSITIONS: usize = 64;
/// How many messages may wait to be sent.
const SEND_QUEUE_CAPACITY: usize = 16;

/// An encrypted cluster closes a plain connection without an answer in gRPC.
const CLOSED_WITHOUT_TLS_HINT: &str = "the member closed the connection; if the cluster is \
     encrypted now, this node needs a token: kctl node token create";

/// The identity of this agent.
#[derive(Clone, Debug)]
pub struct SessionIdentity {
    pub node: String,
    pub group: String,
    /// The random id of this installation of the agent.
    pub nonce: String,
    /// The number of this start of the agent.
    pub boot: u64,
    /// For an ephemeral node: how long it may be silent before the cluster forgets it.
    pub forget_after: Option<Duration>,
    /// The agent's `run` command has started both the agent and Kong, in one container.
    pub is_supervised: bool,
}

impl SessionIdentity {
    pub fn new(config: &NodeAgentConfig, record: &LedgerState) -> Self {
        Self {
            node: config.node.to_string(),
            group: config.group.to_string(),
            nonce: record.nonce.clone(),
            boot: record.boot,
            forget_after: config.ephemeral.then_some(config.forget_after),
            is_supervised: config.is_supervised || supervised::is_supervised(),
        }
    }

    /// Builds the part of `Hello` that only an ephemeral node, such as a container, sends.
    ///
    /// It names the plugins whose files the node has. It also names those that `spec` asks for,
    /// because the agent goes on fetching them until a new spec arrives.
    pub fn ephemeral(&self, packages: &Packages, spec: Option<&NodeSpec>) -> Option<pb::Ephemeral> {
        // Only an ephemeral node has `forget_after`, so a permanent one returns `None` here.
        let forget_after = self.forget_after?;
        let on_disk = packages.stored();
        let wanted_on_disk = spec
            .iter()
            .flat_map(|spec| &spec.plugins)
            .filter(|(_, plugin)| !plugin.staged.is_empty())
            .map(|(name, _)| name);
        let names = on_disk.keys().chain(wanted_on_disk);
        Some(pb::Ephemeral {
            forget_after_ms: forget_after.as_millis().try_into().unwrap_or(u64::MAX),
            plugins: names.map(ToString::to_string).collect(),
            supervised: self.is_supervised,
        })
    }
}

/// The session's task, with its channels to the rest of the agent.
#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct AgentSession {
    pub identity: SessionIdentity,
    pub members: KnownMembers,
    pub certificates: Certificates,
    pub dialer: Dialer,
    /// Passes the leader's specs to the agent's loop.
    pub specs: mpsc::Sender<NodeSpec>,
    /// The spec that the agent follows now.
    pub accepted: watch::Receiver<Option<NodeSpec>>,
    pub status: watch::Receiver<NodeStatus>,
    /// The end of the lease under which this node may write Kong's entities.
    pub lease: watch::Sender<Option<Instant>>,
    /// The member that answered last, for fetching artifacts.
    pub current: watch::Sender<CurrentMember>,
    /// Why the control plane last rejected this agent.
    pub rejection: watch::Sender<Option<Fault>>,
    pub packages: Packages,
    /// Tells the leader what in Kong still uses a plugin. `None` in the boot gate, which opens a
    /// session only to get its spec before Kong starts.
    pub references: Option<References>,
    /// Answers questions about plugin configurations; `None` in the boot gate.
    pub configs: Option<configs::Questions>,
    /// Measures Kong's traffic. The session tells it directly on which routes the leader wants
    /// reports, because the agent's loop may be busy. `None` in the boot gate.
    pub monitor: Option<Arc<Monitor>>,
}

/// Why a stream has ended, or did not begin.
enum SessionEnd {
    /// The member names this leader. The address is empty if it knows none.
    Redirected(String),
    /// A stream that worked has ended.
    Closed,
    /// One side does not accept the other's credentials.
    Unauthenticated(Fault),
    /// The control plane does not admit the node, and new credentials would not change that.
    Refused(Fault),
    /// The member does not answer as it should.
    Failed(String),
}

impl AgentSession {
    /// Runs until `shutdown`. While no control plane answers, the node keeps its present state.
    pub async fn run(self, shutdown: CancellationToken) {
        let position = rand::rng().random_range(0..START_POSITIONS);
        let mut search = MemberSearch::new(position, self.members.configured(position));
        // Lets the leader tell this process from a copy of the machine with the same identity.
        let instance = rand::rng().random();
        let mut failures: u32 = 0;
        let mut failure_log = FailureLog::default();

        loop {
            let url = search.next_url(|position| self.members.at(position));
            let unreachable_leader = search.unreachable_leader.as_deref();
            let end = tokio::select! {
                () = shutdown.cancelled() => return self.close_connection(),
                end = self.connect(&url, instance, unreachable_leader) => end,
            };
            self.close_connection();
            if let SessionEnd::Unauthenticated(fault) | SessionEnd::Refused(fault) = &end {
                self.rejection.send_replace(Some(fault.clone()));
            }

            failure_log.record(&url, &end);

            // Every end counts as a failure, even a redirection, until a stream has worked.
            failures = failures.saturating_add(1);
            // How the stream has ended decides which member comes next.
            match end {
                SessionEnd::Redirected(leader) => search.record_redirect(&url, leader),
                SessionEnd::Closed => {
                    search.record_success(&url);
                    failures = 0;
                }
                // Ask for a new certificate, if the agent has a join token.
                SessionEnd::Unauthenticated(_) => {
                    shutdown
                        .run_until_cancelled(Box::pin(self.certificates.rejoin()))
                        .await;
                }
                SessionEnd::Refused(_) => {}
                SessionEnd::Failed(_) => search.record_failure(&url),
            }

            let follows_redirect_at_once =
                search.is_redirected() && failures <= MAX_IMMEDIATE_REDIRECTS;
            if !follows_redirect_at_once {
                let pause = random_backoff(failures);
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep(pause) => {}
                }
            }
        }
    }

    /// Drops the handle that downloads share, so that the connection closes.
    fn close_connection(&self) {
        self.current
            .send_if_modified(|current| current.channel.take().is_some());
    }

    /// Builds the first message of a stream.
    fn hello(&self, instance: u64) -> AgentBody {
        let accepted = self.accepted.borrow().clone();
        // The version of the accepted spec: the epoch grows with each restore of the cluster, and
        // the generation with each change.
        let no_spec_yet = (0, 0);
        let (epoch, generation) = accepted
            .as_ref()
            .map_or(no_spec_yet, |spec| (spec.epoch, spec.generation));
        let status = self.status.borrow().clone();
        AgentBody::Hello(pb::Hello {
            node: self.identity.node.clone(),
            group: self.identity.group.clone(),
            install_nonce: self.identity.nonce.clone(),
            boot_counter: self.identity.boot,
            agent_version: env!("CARGO_PKG_VERSION").into(),
            status: Some((&status).into()),
            epoch,
            generation,
            instance,
            format: Format::CURRENT.0,
            ephemeral: self.identity.ephemeral(&self.packages, accepted.as_ref()),
        })
    }

    /// Opens a stream to `url`, and serves it until it ends. `unreachable_leader` names a leader
    /// that the agent could not reach: a follower then forwards the stream to it instead of
    /// redirecting.
    async fn connect(
        &self,
        url: &str,
        instance: u64,
        unreachable_leader: Option<&str>,
    ) -> SessionEnd {
        if let Err(end) = self.renew_expired_certificate(url).await {
            return end;
        }

        let channel = match self.dialer.connect(url, TIMEOUTS).await {
            Ok(channel) => channel,
            Err(fault) => return fault.into(),
        };

        // `Hello` carries the present status, so only later changes have to be sent.
        let (outgoing, messages) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let mut status = self.status.clone();
        status.mark_unchanged();
        let hello = pb::AgentMessage {
            body: Some(self.hello(instance)),
        };
        if outgoing.send(hello).await.is_err() {
            return SessionEnd::Failed("closed".into());
        }

        let mut member = leader::build_client(channel.clone());
        let request = build_request(messages, unreachable_leader);
        let mut incoming = match member.session(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => return self.explain_failed_call(leader::fault(status)),
        };

        let welcome = match self.receive_welcome(&mut incoming).await {
            Ok(welcome) => welcome,
            Err(end) => return end,
        };
        tracing::info!(%url, member = welcome.member, "connected");
        self.current.send_replace(CurrentMember {
            grpc: url.to_owned(),
            channel: Some(channel),
        });
        OpenStream::new(self, &welcome, &outgoing, status)
            .serve(&mut incoming)
            .await
    }

    /// Renews the node's certificate if it has expired, because no session could begin with it.
    async fn renew_expired_certificate(&self, url: &str) -> Result<(), SessionEnd> {
        self.certificates.reread();
        let outcome = Box::pin(self.certificates.renew_expired(&self.dialer, url)).await;
        outcome.map_err(|fault| match fault.code {
            // The node never registered, so only a token helps.
            Code::NODE_NOT_FOUND => SessionEnd::Unauthenticated(fault),
            _ => fault.into(),
        })
    }

    /// Converts the error of a stream that did not open. If the node has no certificate, the cause
    /// may be that the cluster is encrypted now.
    fn explain_failed_call(&self, fault: Fault) -> SessionEnd {
        let has_certificate = self.certificates.keys().can_serve();
        if fault.code == Code::UNREACHABLE && !has_certificate {
            return SessionEnd::Failed(format!("{}: {CLOSED_WITHOUT_TLS_HINT}", Code::UNREACHABLE));
        }
        fault.into()
    }

    async fn receive_welcome(
        &self,
        incoming: &mut tonic::Streaming<pb::ControlMessage>,
    ) -> Result<pb::Welcome, SessionEnd> {
        let body = match tokio::time::timeout(FIRST_ANSWER_TIMEOUT, incoming.message()).await {
            Ok(Ok(Some(pb::ControlMessage { body: Some(body) }))) => body,
            Ok(Ok(_)) => return Err(SessionEnd::Failed("closed".into())),
            Ok(Err(status)) => return Err(leader::fault(status).into()),
            Err(_elapsed) => return Err(SessionEnd::Failed("no answer in time".into())),
        };
        match body {
            ControlBody::Welcome(welcome) => Ok(welcome),
            ControlBody::NotLeader(redirect) => {
                self.members.learn(redirect.members);
                Err(SessionEnd::Redirected(redirect.leader))
            }
            ControlBody::Refused(refused) => Err(refused.into()),
            _ => Err(SessionEnd::Failed("unexpected first answer".into())),
        }
    }
}

fn random_backoff(failures: u32) -> Duration {
    let limit_ms = (BASE_PAUSE_MS << failures.min(MAX_DOUBLINGS)).min(MAX_PAUSE_MS);
    Duration::from_millis(rand::rng().random_range(MIN_PAUSE_MS..=limit_ms))
}

/// Builds the call that opens a stream. Its header tells a follower to redirect the agent to the
/// leader, unless that is `unreachable_leader`.
fn build_request(
    messages: mpsc::Receiver<pb::AgentMessage>,
    unreachable_leader: Option<&str>,
) -> tonic::Request<ReceiverStream<pb::AgentMessage>> {
    const MATCHES_NO_LEADER: &str = "-";
    let mut request = tonic::Request::new(ReceiverStream::new(messages));
    if let Ok(leader) = unreachable_leader.unwrap_or(MATCHES_NO_LEADER).parse() {
        request.metadata_mut().insert(REDIRECT_UNLESS, leader);
    }
    request
}

impl From<pb::Refused> for SessionEnd {
    fn from(pb::Refused { code, message }: pb::Refused) -> Self {
        let fault = Fault::new(Code::parse(&code), message).hint(format!("kctl explain {code}"));
        match fault.code {
            // A new certificate may cure these: it is revoked, or was issued for another group.
            Code::CERTIFICATE_REVOKED | Code::WRONG_GROUPING => Self::Unauthenticated(fault),
            _ => Self::Refused(fault),
        }
    }
}

impl From<Fault> for SessionEnd {
    fn from(fault: Fault) -> Self {
        match fault.code.class() {
            Class::Unauthenticated => Self::Unauthenticated(fault),
            _ => Self::Failed(fault.to_string()),
        }
    }
}
