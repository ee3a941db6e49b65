//! The stream to the control plane: finds the leader, sends it the node's status, and passes its specs to the agent.

mod downloads;
mod search;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use kctl_net::blob::Blob;
use kctl_net::network::{Dialer, MAX_MESSAGE, REDIRECT_UNLESS};
use kctl_package::Package;
use kctl_package::upload;
use kctl_shared::certificate::CertificateReport;
use kctl_shared::codes::{Class, Code};
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::proto::agent::agent_service_client::AgentServiceClient;
use kctl_shared::proto::agent::control_message::Body as Down;
use kctl_shared::proto::agent::{self as pb, agent_message::Body as Up};
use kctl_shared::proto::v1::artifact_service_client::ArtifactServiceClient;
use kctl_shared::spec::{FoundPlugin, NodeSpec, NodeStatus, Shipped};
use kctl_shared::word::{Tone, mark};
use rand::RngExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::certificates::Certificates;
use crate::config::Config;
use crate::entities::configs;
use crate::entities::references::References;
use crate::leader;
use crate::leader::{CurrentMember, TIMEOUTS};
use crate::ledger::LedgerState;
use crate::members::Members;
use crate::packages::{Packages, blocking};
pub use downloads::Downloads;
use search::MemberSearch;

/// How many missing acknowledgements make the agent try another member.
const MISSED: u32 = 3;
/// Longest pause before a retry. Each pause is random, so that agents do not all reconnect at once.
const MAX_PAUSE_MS: u64 = 2_000;
/// Time limit for a member's first answer.
const FIRST_ANSWER: Duration = Duration::from_secs(8);
/// Range of the random first turn, so that agents that start together try different members first.
const FIRST_TURNS: usize = 64;
/// Changes of status closer together than this are sent as one: while work is in progress, and once it has a result.
const MERGE: Duration = Duration::from_millis(50);
const MERGE_RESULTS: Duration = Duration::from_millis(5);

/// An encrypted cluster closes a plain connection without an answer in gRPC.
const HUNG_UP: &str = "the member closed the connection; \
                       if the cluster is encrypted now, this node needs a token: kctl node token create";

/// The identity of this agent.
#[derive(Clone, Debug)]
pub struct Identity {
    pub node: String,
    pub group: String,
    pub nonce: String,
    pub boot: u64,
    /// Set for an ephemeral node.
    pub forget_after: Option<Duration>,
    pub is_supervised: bool,
}

impl Identity {
    pub fn new(config: &Config, record: &LedgerState) -> Self {
        Self {
            node: config.node.to_string(),
            group: config.group.to_string(),
            nonce: record.nonce.clone(),
            boot: record.boot,
            forget_after: config.ephemeral.then_some(config.forget_after),
            is_supervised: config.is_supervised
                || crate::gateway::process::supervised::is_supervised(),
        }
    }

    /// What an ephemeral node adds to its introduction. Until a new spec comes, it goes on fetching what `spec` names.
    pub fn ephemeral(&self, packages: &Packages, spec: Option<&NodeSpec>) -> Option<pb::Ephemeral> {
        let staged = spec
            .iter()
            .flat_map(|spec| &spec.plugins)
            .filter(|(_, plugin)| !plugin.staged.is_empty());
        Some(pb::Ephemeral {
            forget_after_ms: self
                .forget_after?
                .as_millis()
                .try_into()
                .unwrap_or(u64::MAX),
            plugins: packages
                .stored()
                .keys()
                .chain(staged.map(|(name, _)| name))
                .map(ToString::to_string)
                .collect(),
            supervised: self.is_supervised,
        })
    }
}

#[expect(missing_debug_implementations, reason = "gateways have none")]
pub struct Session {
    pub identity: Identity,
    pub members: Members,
    pub certificates: Certificates,
    pub dialer: Dialer,
    pub specs: mpsc::Sender<NodeSpec>,
    pub accepted: watch::Receiver<Option<NodeSpec>>,
    pub status: watch::Receiver<NodeStatus>,
    pub lease: watch::Sender<Option<Instant>>,
    /// The member that answered last, for fetching artifacts.
    pub current: watch::Sender<CurrentMember>,
    /// Why the control plane last rejected this agent.
    pub rejection: watch::Sender<Option<Fault>>,
    pub packages: Packages,
    /// Answers questions about references; `None` in the boot gate.
    pub references: Option<References>,
    /// Answers questions about plugin configurations; `None` in the boot gate.
    pub configs: Option<configs::Questions>,
}

impl Session {
    /// Runs until `shutdown`. While no control plane answers, the node keeps its present state.
    pub async fn run(self, shutdown: CancellationToken) {
        let turn = rand::rng().random_range(0..FIRST_TURNS);
        let mut search = MemberSearch::new(turn, self.members.configured(turn));
        let instance = rand::rng().random();
        let mut failures: u32 = 0;
        let mut said = String::new();

        loop {
            let url = search.next(|turn| self.members.at(turn));
            let ended = tokio::select! {
                () = shutdown.cancelled() => None,
                ended = self.connect(&url, instance, search.unreachable.as_deref()) => Some(ended),
            };
            // The connection closes once nothing refers to it.
            self.current
                .send_if_modified(|current| current.channel.take().is_some());
            let Some(ended) = ended else { return };
            if let SessionEnd::Rejected(fault) | SessionEnd::Refused(fault) = &ended {
                self.rejection.send_replace(Some(fault.clone()));
            }

            failures = failures.saturating_add(1);
            match ended {
                SessionEnd::Redirected(leader) => search.redirected(&url, leader),
                SessionEnd::Served => {
                    search.served(&url);
                    (failures, said) = (0, String::new());
                }
                SessionEnd::Rejected(fault) => {
                    // Once for each code: the message has the time.
                    if said != fault.code {
                        tracing::error!(%url, %fault, hint = fault.hint, "no session with these credentials; retrying");
                        said = fault.code.into();
                    }
                    shutdown
                        .run_until_cancelled(Box::pin(self.certificates.rejoin()))
                        .await;
                }
                SessionEnd::Refused(fault) => {
                    if said != fault.code {
                        tracing::error!(%url, %fault, hint = fault.hint, "the control plane rejects this agent");
                        said = fault.code.into();
                    }
                }
                SessionEnd::Failed(why) => {
                    search.failed(&url);
                    // Once for each cause, because the agent retries for as long as it lives.
                    if why == said {
                        tracing::debug!(%url, %why, "no session");
                    } else {
                        tracing::warn!(%url, %why, "no session with the control plane; retrying");
                        said = why;
                    }
                }
            }

            if !search.is_redirected() || failures > 4 {
                let most = (100_u64 << failures.min(6)).min(MAX_PAUSE_MS);
                let pause = Duration::from_millis(rand::rng().random_range(20..=most));
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep(pause) => {}
                }
            }
        }
    }

    fn hello(&self, instance: u64) -> Up {
        let accepted = self.accepted.borrow().clone();
        let (epoch, generation) = accepted
            .as_ref()
            .map_or((0, 0), |s| (s.epoch, s.generation));
        let status = self.status.borrow().clone();
        Up::Hello(pb::Hello {
            node: self.identity.node.clone(),
            group: self.identity.group.clone(),
            install_nonce: self.identity.nonce.clone(),
            boot_counter: self.identity.boot,
            agent_version: env!("CARGO_PKG_VERSION").into(),
            status: Some((&status).into()),
            epoch,
            generation,
            instance,
            feature_level: Level::SUPPORTED.0,
            ephemeral: self.identity.ephemeral(&self.packages, accepted.as_ref()),
        })
    }

    /// `unreachable`: a leader to which a follower should forward the session.
    async fn connect(&self, url: &str, instance: u64, unreachable: Option<&str>) -> SessionEnd {
        self.certificates.reread();
        match Box::pin(self.certificates.renew_expired(&self.dialer, url)).await {
            Ok(()) => {}
            // It never registered, so only a token helps.
            Err(fault) if fault.code == Code::NODE_NOT_FOUND => return SessionEnd::Rejected(fault),
            Err(fault) => return fault.into(),
        }

        let channel = match self.dialer.connect(url, TIMEOUTS).await {
            Ok(channel) => channel,
            Err(fault) => return fault.into(),
        };
        let (out, messages) = mpsc::channel(16);
        let mut status = self.status.clone();
        status.mark_unchanged();
        if out
            .send(pb::AgentMessage {
                body: Some(self.hello(instance)),
            })
            .await
            .is_err()
        {
            return SessionEnd::Failed("closed".into());
        }
        let mut member =
            AgentServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE);
        let mut request = tonic::Request::new(ReceiverStream::new(messages));
        if let Ok(unreachable) = unreachable.unwrap_or("-").parse() {
            request.metadata_mut().insert(REDIRECT_UNLESS, unreachable);
        }
        let mut incoming = match member.session(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => match leader::fault(status) {
                fault
                    if fault.code == Code::UNREACHABLE && !self.certificates.keys().can_serve() =>
                {
                    return SessionEnd::Failed(format!("{}: {HUNG_UP}", Code::UNREACHABLE));
                }
                fault => return fault.into(),
            },
        };
        let welcome = match tokio::time::timeout(FIRST_ANSWER, incoming.message()).await {
            Ok(Ok(Some(pb::ControlMessage { body: Some(body) }))) => match body {
                Down::Welcome(welcome) => welcome,
                Down::NotLeader(n) => {
                    self.members.learn(n.members);
                    return SessionEnd::Redirected(n.leader);
                }
                Down::Refused(refused) => return refused.into(),
                _ => return SessionEnd::Failed("unexpected first answer".into()),
            },
            Ok(Ok(_)) => return SessionEnd::Failed("closed".into()),
            Ok(Err(status)) => return leader::fault(status).into(),
            Err(_) => return SessionEnd::Failed("no answer in time".into()),
        };
        tracing::info!(%url, member = welcome.member, "connected");
        self.current.send_replace(CurrentMember {
            grpc: url.to_owned(),
            channel: Some(channel),
        });
        self.serve(&welcome, &out, &mut incoming, status).await
    }

    async fn serve(
        &self,
        welcome: &pb::Welcome,
        out: &mpsc::Sender<pb::AgentMessage>,
        incoming: &mut tonic::Streaming<pb::ControlMessage>,
        mut status: watch::Receiver<NodeStatus>,
    ) -> SessionEnd {
        let lease = Duration::from_millis(welcome.lease_ms.into());
        let mut ticker = ticker(welcome, Duration::ZERO);
        // The hello message contained the present status.
        let mut told = Instant::now();
        let mut seq = 0_u64;
        let mut acked = 0_u64;
        let mut trusted = String::new();
        let mut reported = None;
        let mut reported_shipped = None;
        // When the heartbeats that are not acknowledged yet were sent, oldest first.
        let mut sent: std::collections::VecDeque<(u64, Instant)> =
            std::collections::VecDeque::new();
        let send = |body: Up| out.send(pb::AgentMessage { body: Some(body) });

        loop {
            // Cancel-safe arms: a tick, a watch, and tonic's message(), which keeps a partly read frame.
            tokio::select! {
                _ = ticker.tick() => {
                    if seq >= acked + u64::from(MISSED) {
                        return SessionEnd::Failed("heartbeats are not acknowledged".into());
                    }
                    if self.renew(&trusted).await {
                        return SessionEnd::Served;
                    }

                    seq += 1;
                    sent.push_back((seq, Instant::now()));
                    let certificate = self.certificate_news(&mut reported);
                    let kong_rocks = self.shipped_news(&mut reported_shipped);
                    if send(Up::Heartbeat(pb::Heartbeat { seq, certificate, kong_rocks })).await.is_err() {
                        return SessionEnd::Served;
                    }
                }
                changed = status.changed() => {
                    if changed.is_err() {
                        return SessionEnd::Served;
                    }
                    // After a quiet time this sends at once. So it does with a result, because a whole cluster may wait for it.
                    let _in_progress = tokio::time::timeout_at(told + MERGE, status.wait_for(is_at_rest)).await.is_err();
                    if told.elapsed() < MERGE_RESULTS {
                        tokio::time::sleep_until(told + MERGE_RESULTS).await;
                    }
                    told = Instant::now();
                    let now = status.borrow_and_update().clone();
                    if send(Up::Status((&now).into())).await.is_err() {
                        return SessionEnd::Served;
                    }
                }
                message = incoming.message() => match message {
                    Ok(Some(pb::ControlMessage { body: Some(body) })) => match body {
                        Down::Spec(spec) => match NodeSpec::try_from(spec) {
                            Ok(spec) => if self.specs.send(spec).await.is_err() { return SessionEnd::Served },
                            Err(fault) => tracing::error!(%fault, "unreadable spec"),
                        },
                        Down::Ack(ack) => {
                            acked = acked.max(ack.seq);
                            while sent.front().is_some_and(|(s, _)| *s <= acked) {
                                // The lease starts when the heartbeat was sent. For the control plane it starts on
                                // arrival, so it ends later.
                                let at = sent.pop_front().map(|(_, at)| at + lease);
                                self.lease.send_replace(at);
                            }
                        }
                        Down::NotLeader(n) => return SessionEnd::Redirected(n.leader),
                        Down::Refused(refused) => return refused.into(),
                        Down::Collect(request) => self.collect(request),
                        Down::FindReferences(asked) => {
                            if let Some(references) = self.references.clone() {
                                let out = out.clone();
                                // In a task of its own, so that the stream continues.
                                tokio::spawn(async move {
                                    let body = Some(Up::References(references.find(&asked).await));
                                    let _gone = out.send(pb::AgentMessage { body }).await;
                                });
                            }
                        }
                        Down::CompareConfigs(asked) => {
                            if let Some(configs) = self.configs.clone() {
                                tokio::spawn(async move { configs.answer(asked.question).await });
                            }
                        }
                        Down::FinishMigrations(_) => {
                            if let Some(references) = self.references.clone() {
                                tokio::spawn(async move { references.finish_migrations().await });
                            }
                        }
                        Down::Members(now) => self.members.learn(now.urls),
                        Down::Trust(now) => {
                            trusted = now.trusted;
                            if self.renew(&trusted).await {
                                return SessionEnd::Served;
                            }
                        }
                        // The heartbeat interval depends on the number of agents.
                        Down::Welcome(again) => ticker = self::ticker(&again, period(&again)),
                    },
                    Ok(_) | Err(_) => return SessionEnd::Served,
                },
            }
        }
    }

    /// Renews the node's certificate if it is due. Returns whether to connect again.
    async fn renew(&self, trusted: &str) -> bool {
        let member = self.current.borrow().grpc.clone();
        let renewed = self
            .certificates
            .renew(trusted, &self.dialer, &member)
            .await;
        renewed
            .inspect_err(
                |fault| tracing::warn!(%fault, "cannot renew this node's certificate; retrying"),
            )
            .unwrap_or(false)
    }

    /// The state of the node's certificate, if it differs from the `reported` one.
    fn certificate_news(
        &self,
        reported: &mut Option<CertificateReport>,
    ) -> Option<pb::CertificateReport> {
        let now = self
            .certificates
            .keys()
            .report()
            .filter(|now| Some(now) != reported.as_ref())?;
        let CertificateReport { validity, failure } = reported.insert(now).clone();
        Some(pb::CertificateReport {
            valid_from_ms: validity.from.0,
            valid_until_ms: validity.until.0,
            renewal_failure: failure,
        })
    }

    /// What the node's Kong ships, if it differs from the `reported` state.
    fn shipped_news(&self, reported: &mut Option<Arc<Shipped>>) -> Option<pb::KongRocks> {
        let now = self.status.borrow().shipped.clone();
        let is_news = reported.replace(now.clone()).as_ref() != Some(&now);
        let Shipped { rocks, modules } = is_news.then(|| Shipped::clone(&now))?;
        Some(pb::KongRocks {
            versions: rocks.into_iter().collect(),
            modules: modules.into_iter().collect(),
        })
    }

    /// Uploads a plugin that was found on the node, in a task of its own, so that the stream continues. There is no
    /// reply: the control plane sees whether the upload arrives.
    fn collect(&self, request: pb::Collect) {
        let found = self
            .status
            .borrow()
            .found
            .iter()
            .find(|f| f.plugin.as_str() == request.plugin)
            .cloned();
        let packages = self.packages.clone();
        let url = self.current.borrow().grpc.clone();
        let dialer = self.dialer.clone();
        tokio::spawn(async move {
            let Some(found) =
                found.filter(|f| f.digest.is_some_and(|d| d.to_string() == request.digest))
            else {
                return tracing::warn!(plugin = %request.plugin, digest = %request.digest, "the plugin to upload is gone or has changed");
            };
            match upload(packages, found, &url, &dialer).await {
                Ok(()) => {
                    tracing::info!(plugin = %request.plugin, "uploaded a plugin found on this node")
                }
                Err(fault) => {
                    tracing::warn!(plugin = %request.plugin, %fault, "could not upload a plugin found on this node")
                }
            }
        });
    }
}

async fn send(
    member: &mut ArtifactServiceClient<Channel>,
    package: &Package,
    artifact: &Blob,
) -> Result<(), Fault> {
    let header = tokio_stream::once(upload::header(package, artifact.size(), ""));
    let messages: BoxStream<'static, _> =
        Box::pin(header.chain(artifact.pieces().map_while(Result::ok).map(upload::chunk)));
    // Without the box, the compiler cannot tell that this future is `Send`.
    let sent: BoxFuture<'_, _> = Box::pin(member.upload(messages));
    sent.await.map(drop).map_err(leader::fault)
}

async fn upload(
    packages: Packages,
    found: FoundPlugin,
    url: &str,
    dialer: &Dialer,
) -> Result<(), Fault> {
    let (package, artifact) = blocking(move || packages.artifact(&found))
        .await
        .map_err(|f| Fault::new(f.code, f.message))?;
    let channel = dialer.connect(url, TIMEOUTS).await?;
    let member = &mut ArtifactServiceClient::new(channel);

    match send(member, &package, &artifact).await {
        // The catalogue has other files with this version, such as those of an install that the node's copy kept out.
        Err(fault) if fault.code == Code::VERSION_CONFLICT => {
            send(
                member,
                &Package {
                    version: package.generated_version(),
                    ..package
                },
                &artifact,
            )
            .await
        }
        sent => sent,
    }
}

fn period(welcome: &pb::Welcome) -> Duration {
    Duration::from_millis(welcome.heartbeat_ms.max(100).into())
}

fn is_at_rest(status: &NodeStatus) -> bool {
    status
        .plugins
        .values()
        .all(|plugin| mark(plugin.word.as_str()).0 != Tone::Busy)
}

/// Ticks at the heartbeat interval that the member requests.
fn ticker(welcome: &pb::Welcome, first: Duration) -> Interval {
    let mut ticker = tokio::time::interval_at(Instant::now() + first, period(welcome));
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticker
}

enum SessionEnd {
    Redirected(String),
    Served,
    /// One side does not accept the other's credentials.
    Rejected(Fault),
    /// The control plane does not admit the node, and new credentials would not change that.
    Refused(Fault),
    Failed(String),
}

impl From<pb::Refused> for SessionEnd {
    fn from(pb::Refused { code, message }: pb::Refused) -> Self {
        let fault = Fault::new(Code::parse(&code), message).hint(format!("kctl explain {code}"));
        match fault.code {
            Code::CERTIFICATE_REVOKED | Code::WRONG_GROUPING => Self::Rejected(fault),
            _ => Self::Refused(fault),
        }
    }
}

impl From<Fault> for SessionEnd {
    fn from(fault: Fault) -> Self {
        match fault.code.class() {
            Class::Unauthenticated => Self::Rejected(fault),
            _ => Self::Failed(fault.to_string()),
        }
    }
}
