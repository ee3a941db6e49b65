//! The composition root: creates all parts of a member and connects them.
//!
//! [`run`] binds the ports, opens the store, starts the background tasks, and then the three
//! servers: gRPC for other members, gRPC for clients and agents, and HTTP. If any task ends, the
//! member stops.

mod services;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, stream};
use kctl_inventory::Inventory;
use kctl_net::liveness::PING_TIMEOUT;
use kctl_net::network::{Dialer, Listener, Network, dialer};
use kctl_net::tls::{Alpn, Keys};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::raft::peer_service_server::PeerServiceServer;
use kctl_protocol::proto::v1::StatusView;
use kctl_protocol::time::Timestamp;
use kctl_raft::{Consensus, ConsensusConfig, Leadership};
use kctl_rollout::waiting::WaitingReport;
use kctl_state::state::SealingKey;
use kctl_storage::artifacts::{Artifacts, MemberKeys};
use kctl_storage::member_report::MemberReports;
use kctl_storage::vault::{self, Vault};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::identity::{self, MemberIdentity};
use crate::access::{Acceptor, AuthorizedService, Authorizer, CertificateNames, Forwarder};
use crate::api::LocalMember;
use crate::api::configs::store::RevisionStore;
use crate::api::plugin::prune::enforce_retention;
use crate::api::reads::LocalReads;
use crate::config::MemberConfig;
use crate::http::state::HttpState;
use crate::membership::{controller, departure, join};
use crate::metrics::Counters;
use crate::ports::MemberPorts;
use crate::status_publisher::StatusPublisher;
use crate::webhook::Webhook;
use crate::{data_dir, format_migration, http};

/// Most bytes of one stream that another member may have under way. On a slow link, its heartbeats
/// and pings wait behind them. The price: at most 3 MB/s with a round trip of 80 ms.
const PEER_WINDOW_BYTES: u32 = 256 << 10;
/// Most streams on one connection, which carries all watches and calls of a client.
const MAX_STREAMS: u32 = 1_024;
/// How long tasks may take to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a member until `shutdown`.
///
/// # Errors
/// The reason why it could not start (`STORE_CORRUPT`, `ADDRESS_IN_USE`, …), or the first task that
/// ended by itself.
pub fn run(
    config: MemberConfig,
    ports: MemberPorts,
    shutdown: CancellationToken,
) -> LocalBoxFuture<'static, Result<(), Fault>> {
    // A `pub async fn` would be compiled into the unit tests too, with all that it calls.
    Box::pin(run_member(config, ports, shutdown))
}

async fn run_member(
    config: MemberConfig,
    ports: MemberPorts,
    shutdown: CancellationToken,
) -> Result<(), Fault> {
    let grpc_listener = bind(&*ports.network, config.listen.grpc).await?;
    let http_listener = bind(&*ports.network, config.listen.http).await?;
    let raft_runtime = ports.raft_runtime.unwrap_or_else(Handle::current);
    // A socket belongs to the runtime that creates it.
    let raft_listener = run_on(&raft_runtime, {
        let network = ports.network.clone();
        let address = config.listen.raft;
        async move { bind(&*network, address).await }
    })
    .await?;
    let sealing_keys = config.sealing_keys()?;
    let webhook = config.webhook.as_ref().map(Webhook::open).transpose()?;
    data_dir::prepare(&config.data_dir)?;

    // A joining member needs its certificate before it can talk to the others.
    let config = Arc::new(config);
    let keys = Keys::new(identity::load_certificates(&config)?)?;
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ready = identity::obtain_first_certificate(&config, &keys, ports.network.clone()) => ready?,
    }

    // Open Raft, and build the parts on top of it.
    let dialer = dialer(ports.network, config.insecure).with_keys(keys.clone());
    // The founders form a new cluster. A member that joins an existing one has none.
    let founders = if config.join.is_some() {
        BTreeMap::new()
    } else {
        config.members()?
    };
    let consensus_config = ConsensusConfig {
        snapshot_every: ports.snapshot_every,
        ..ConsensusConfig::new(config.id, config.data_dir.clone(), founders)
    };
    let (consensus, raft_service) = run_on(&raft_runtime, {
        let dialer = dialer.clone();
        async move { Consensus::open(consensus_config, &*ports.disks, dialer).await }
    })
    .await?;
    let (parts, senders) = build_parts(
        &config,
        &consensus,
        &keys,
        sealing_keys,
        dialer.clone(),
        &shutdown,
    )
    .await?;

    let authorizer = Authorizer::new(consensus.clone(), &config);
    if !authorizer.requires_credentials() {
        tracing::warn!(
            "connections are not encrypted and need no credentials; to change that: kctl cluster \
             encrypt"
        );
    }

    // Start the background tasks.
    let mut tasks = Tasks {
        running: JoinSet::new(),
        shutdown: shutdown.clone(),
    };
    let counters = Counters::new(&consensus);
    spawn_graceful_tasks(&mut tasks, &parts, &counters, webhook);
    let wait_reasons = senders.report.clone();
    spawn_cancellable_tasks(&mut tasks, &config, &parts, &counters, senders);
    let (health, health_service) = tonic_health::server::health_reporter();
    tasks.spawn_cancellable(report_health(health, consensus.watch_leadership()));

    // Start the three servers.
    let auth = AuthLayer {
        authorizer: Arc::new(authorizer.clone()),
        forwarder: Arc::new(Forwarder {
            consensus: consensus.clone(),
            dialer,
            shutdown: shutdown.clone(),
        }),
    };
    let peer_router = server()
        .initial_stream_window_size(PEER_WINDOW_BYTES)
        .add_service(auth.wrap(raft_service))
        .add_service(auth.wrap(PeerServiceServer::new(parts.artifacts.clone())));
    let acceptor = new_acceptor(raft_listener, Alpn::Grpc, &keys, &authorizer);
    let peer_server = serve(peer_router, acceptor, shutdown.clone());
    tasks.running.spawn_on(peer_server, &raft_runtime);

    let (public_routes, reads) = services::start(
        &parts,
        &auth,
        health_service,
        wait_reasons,
        ports.ends_with_command,
        &mut tasks,
    )?;
    let public_router = server().add_routes(public_routes.clone());
    let acceptor = new_acceptor(grpc_listener, Alpn::Grpc, &keys, &authorizer);
    tasks.spawn(serve(public_router, acceptor, shutdown.clone()));

    let acceptor = new_acceptor(http_listener, Alpn::Http, &keys, &authorizer);
    let http_router = http_router(&config, &parts, public_routes, reads, counters, authorizer);
    tasks.spawn(http::serve(http_router, acceptor, shutdown.clone()).map(Ok));
    tracing::info!(
        member = config.id,
        grpc = %config.listen.grpc,
        http = %config.listen.http,
        started = %Timestamp::now(),
        "member is up"
    );

    let outcome = tasks.run_until_stopped().await;
    consensus.shutdown().await;
    outcome
}

/// Runs `work` on `runtime`, which then also gets the tasks that it spawns.
async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T, Fault>> + Send + 'static,
) -> Result<T, Fault> {
    runtime.spawn(work).await.map_err(explain_failed_task)?
}

/// The parts of a member above Raft.
struct Parts {
    member: Arc<LocalMember>,
    artifacts: Artifacts,
    vault: Vault,
    identity: MemberIdentity,
    views: watch::Receiver<Arc<StatusView>>,
    shutdown: CancellationToken,
}

/// The sending ends of the watches that the [`Parts`] read. Each goes to the task that produces its
/// value.
#[derive(Default)]
struct Senders {
    report: watch::Sender<Arc<WaitingReport>>,
    views: watch::Sender<Arc<StatusView>>,
    member_reports: watch::Sender<MemberReports>,
}

/// Creates the parts above Raft. Checks that this member has a usable certificate and sealing
/// key, with which the vault encrypts stored secrets.
async fn build_parts(
    config: &Arc<MemberConfig>,
    consensus: &Consensus,
    keys: &Keys,
    sealing_keys: Vec<SealingKey>,
    dialer: Dialer,
    shutdown: &CancellationToken,
) -> Result<(Parts, Senders), Fault> {
    let member_keys = MemberKeys {
        keys: keys.clone(),
        sealing_keys: vault::ids(&sealing_keys),
    };
    let artifacts = Artifacts::open(
        &config.data_dir,
        consensus.clone(),
        dialer.clone(),
        member_keys,
    )?;
    let vault = Vault::new(sealing_keys, artifacts.clone(), consensus.clone());
    vault.check().await?;

    let identity = MemberIdentity {
        config: config.clone(),
        consensus: consensus.clone(),
        vault: vault.clone(),
        keys: keys.clone(),
    };
    identity.reissue_if_unusable()?;

    let inventory = Arc::new(Inventory::default());
    let senders = Senders::default();
    let publisher = StatusPublisher {
        consensus: consensus.clone(),
        inventory: inventory.clone(),
        report: senders.report.subscribe(),
        member_reports: senders.member_reports.subscribe(),
        dialer,
        keys: keys.clone(),
    };
    let member = Arc::new(LocalMember {
        consensus: consensus.clone(),
        inventory,
        publisher,
        configured_address: config.address()?,
        vault: vault.clone(),
    });
    let parts = Parts {
        member,
        artifacts,
        vault,
        identity,
        views: senders.views.subscribe(),
        shutdown: shutdown.clone(),
    };
    Ok((parts, senders))
}

/// All tasks of a member.
struct Tasks {
    running: JoinSet<Result<(), Fault>>,
    shutdown: CancellationToken,
}

impl Tasks {
    /// Spawns a task that watches for the shutdown itself.
    fn spawn(&mut self, task: impl Future<Output = Result<(), Fault>> + Send + 'static) {
        self.running.spawn(task);
    }

    /// Spawns a task that is dropped at shutdown.
    fn spawn_cancellable(
        &mut self,
        task: impl Future<Output = Result<(), Fault>> + Send + 'static,
    ) {
        let task = self
            .shutdown
            .clone()
            .run_until_cancelled_owned(task.boxed());
        self.spawn(task.map(|result| result.unwrap_or(Ok(()))));
    }

    /// Waits for the shutdown or for the first task that ends, and then stops the others.
    async fn run_until_stopped(&mut self) -> Result<(), Fault> {
        let outcome = tokio::select! {
            () = self.shutdown.cancelled() => Ok(()),
            Some(joined) = self.running.join_next() => match joined {
                Ok(Ok(())) if !self.shutdown.is_cancelled() => Err(explain_unrequested_end()),
                Ok(outcome) => outcome,
                Err(error) => Err(explain_failed_task(error)),
            },
        };
        self.shutdown.cancel();

        // Open streams end with the token. Tasks that outlast the timeout are dropped.
        let all_ended = async { while self.running.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, all_ended).await;
        outcome
    }
}

fn explain_failed_task(error: JoinError) -> Fault {
    Fault::new(Code::INTERNAL, format!("a task failed: {error}"))
}

/// Tasks that watch Raft end without an error when it dies. The member must still fail, so that its
/// supervisor restarts it.
fn explain_unrequested_end() -> Fault {
    let message = "Raft or another part of this member has stopped";
    Fault::new(Code::INTERNAL, message)
        .hint("look for the cause earlier in this log, and start the member again")
}

/// Spawns the tasks that finish their work before they stop.
fn spawn_graceful_tasks(
    tasks: &mut Tasks,
    parts: &Parts,
    counters: &Counters,
    webhook: Option<Webhook>,
) {
    tasks.spawn(parts.identity.clone().run(parts.shutdown.clone()).map(Ok));
    tasks.spawn(parts.artifacts.clone().run(parts.shutdown.clone()).map(Ok));

    let vault = parts.vault.clone();
    let shutdown = parts.shutdown.clone();
    tasks.spawn(async move { vault.snapshot_after_rotations(&shutdown).await });

    if let Some(webhook) = webhook {
        let task = webhook.run(
            parts.member.publisher.clone(),
            parts.views.clone(),
            counters.webhook.clone(),
            parts.shutdown.clone(),
        );
        tasks.spawn(task.map(Ok));
    }
}

/// Spawns the tasks that can be dropped at any point.
fn spawn_cancellable_tasks(
    tasks: &mut Tasks,
    config: &MemberConfig,
    parts: &Parts,
    counters: &Counters,
    senders: Senders,
) {
    let consensus = &parts.member.consensus;
    let publisher = &parts.member.publisher;
    let artifacts = &parts.artifacts;
    tasks.spawn_cancellable({
        let dir = config.data_dir.clone();
        let consensus = consensus.clone();
        async move { data_dir::record_format(&dir, &consensus).await }
    });
    let revisions = RevisionStore {
        member: parts.member.clone(),
        vault: parts.vault.clone(),
    };
    tasks.spawn_cancellable(format_migration::run(revisions).map(Ok));

    // Membership. Some of these tasks stop the member by returning an error, if the other members
    // reject or remove it.
    tasks.spawn_cancellable({
        let consensus = consensus.clone();
        async move { Err(consensus.wait_until_rejected().await) }
    });
    let controller = controller::run(
        consensus.clone(),
        artifacts.clone(),
        parts.vault.clone(),
        senders.member_reports,
    );
    tasks.spawn_cancellable(controller.map(Ok));
    tasks.spawn_cancellable(departure::watch(consensus.clone(), artifacts.clone()));
    if let Some(members) = config.join.clone() {
        let own_url = parts.member.configured_address.grpc.clone();
        let dialer = publisher.dialer.clone();
        tasks.spawn_cancellable(join::run(consensus.clone(), own_url, members, dialer));
    }

    // The status.
    tasks.spawn_cancellable(publisher.clone().run(senders.views).map(Ok));
    tasks.spawn_cancellable(crate::absences::keep_logging(publisher.clone()).map(Ok));

    let metrics = counters.clone().run(consensus.clone(), parts.views.clone());
    tasks.spawn_cancellable(metrics.map(Ok));

    if let Some(keep) = config.keep_releases {
        tasks.spawn_cancellable(enforce_retention(parts.member.clone(), keep).map(Ok));
    }
}

fn http_router(
    config: &MemberConfig,
    parts: &Parts,
    grpc: Routes,
    reads: LocalReads,
    counters: Counters,
    authorizer: Authorizer,
) -> axum::Router {
    let own_names = CertificateNames::from_config(config)
        .into_iter()
        .flat_map(|names| names.configured);
    http::router(HttpState {
        views: parts.views.clone(),
        grpc,
        member: config.id,
        version: env!("CARGO_PKG_VERSION"),
        counters,
        authorizer: Some(authorizer),
        vault: Some(parts.vault.clone()),
        allowed_hosts: http::hosts_for(config.listen.http, own_names),
        shutdown: parts.shutdown.clone(),
        reads: Arc::new(reads),
    })
}

/// Creates an acceptor that decides for each connection whether it may be plain, because users can
/// turn encryption on while the cluster runs.
fn new_acceptor(
    listener: Box<dyn Listener>,
    alpn: Alpn,
    keys: &Keys,
    authorizer: &Authorizer,
) -> Acceptor {
    let authorizer = authorizer.clone();
    let accepts_plain = Arc::new(move || !authorizer.requires_credentials());
    Acceptor::new(listener, keys.clone(), alpn, accepts_plain)
}

fn server() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(Acceptor::PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .max_concurrent_streams(Some(MAX_STREAMS))
        .tcp_nodelay(true)
}

/// Reports the member as serving while it knows a leader, like `/readyz`.
async fn report_health(
    health: HealthReporter,
    mut leadership: watch::Receiver<Leadership>,
) -> Result<(), Fault> {
    loop {
        let status = match leadership.borrow_and_update().leader {
            Some(_) => ServingStatus::Serving,
            None => ServingStatus::NotServing,
        };
        // In gRPC, the empty service name stands for the whole server.
        health.set_service_status("", status).await;
        if leadership.changed().await.is_err() {
            // Do not end this task, because that would stop the member.
            return std::future::pending().await;
        }
    }
}

/// Wraps services so that their callers pass the authorizer.
struct AuthLayer {
    authorizer: Arc<Authorizer>,
    forwarder: Arc<Forwarder>,
}

impl AuthLayer {
    fn wrap<S>(&self, service: S) -> AuthorizedService<S> {
        AuthorizedService {
            service,
            authorizer: self.authorizer.clone(),
            forwarder: self.forwarder.clone(),
        }
    }
}

async fn serve(
    router: tonic::transport::server::Router,
    acceptor: Acceptor,
    shutdown: CancellationToken,
) -> Result<(), Fault> {
    let incoming = stream::unfold(acceptor, |mut acceptor| async {
        let connection = acceptor.next().await;
        Some((Ok::<_, std::io::Error>(connection), acceptor))
    });
    router
        .serve_with_incoming_shutdown(incoming, async move { shutdown.cancelled().await })
        .await
        .map_err(|e| Fault::new(Code::INTERNAL, format!("gRPC server: {e}")))
}

async fn bind(network: &dyn Network, address: SocketAddr) -> Result<Box<dyn Listener>, Fault> {
    network.listen(address).await.map_err(|e| {
        Fault::new(
            Code::ADDRESS_IN_USE,
            format!("cannot listen on {address}: {e}"),
        )
        .hint("choose another port in [listen]")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_that_ends_fails_the_member_unless_it_shuts_down() {
        let mut tasks = Tasks {
            running: JoinSet::new(),
            shutdown: CancellationToken::new(),
        };
        tasks.spawn(async { Ok(()) });
        assert!(tasks.run_until_stopped().await.is_err());

        tasks.shutdown.cancel();
        tasks.spawn(async { Ok(()) });
        assert!(tasks.run_until_stopped().await.is_ok());
    }
}
