//! The composition root: creates all parts of a member and connects them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, stream};
use kctl_net::network::{Listener, MAX_MESSAGE, Network, dialer};
use kctl_net::tls::{Alpn, Keys};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::raft::peer_service_server::PeerServiceServer;
use kctl_shared::proto::{self, agent, v1};
use kctl_shared::time::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::identity::{self, MemberIdentity};
use crate::access::{
    Acceptor, AuthorizedService, Authorizer, CertificateNames, Forwarder, MAX_ANONYMOUS_MESSAGE,
};
use crate::api::{AgentApi, Api, MAX_IMPORT_MESSAGE};
use crate::artifacts::{Artifacts, MemberKeys};
use crate::config::Config;
use crate::http::{self, HttpState};
use crate::inventory::Inventory;
use crate::membership::levels::Levels;
use crate::membership::{controller, departure, join};
use crate::metrics::Counters;
use crate::ports::Ports;
use crate::raft::{Consensus, ConsensusConfig, Leadership};
use crate::status_publisher::StatusPublisher;
use crate::vault::{self, Vault};
use crate::webhook::Webhook;
use crate::{data_dir, orchestrator};

/// Interval and timeout of HTTP/2 pings, which detect a peer that vanished.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Most streams on one connection, which carries all watches and calls of a client.
const MAX_STREAMS: u32 = 1_024;

/// Runs a member until `shutdown`.
///
/// # Errors
/// The reason why it could not start (`STORE_CORRUPT`, `ADDRESS_IN_USE`, …), or the first task that ended by itself.
pub async fn run(config: Config, ports: Ports, shutdown: CancellationToken) -> Result<(), Fault> {
    let grpc = bind(&*ports.network, config.listen.grpc).await?;
    let web = bind(&*ports.network, config.listen.http).await?;
    let raft = bind(&*ports.network, config.listen.raft).await?;
    let sealing_keys = config.sealing_keys()?;
    let webhook = config.webhook.as_ref().map(Webhook::open).transpose()?;
    data_dir::prepare(&config.data_dir)?;
    let config = Arc::new(config);
    let keys = Keys::new(identity::stored(&config)?)?;
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        ready = identity::begin(&config, &keys, ports.network.clone()) => ready?,
    }
    let dialer = dialer(ports.network, config.insecure).with_keys(keys.clone());
    let founders = if config.join.is_some() {
        BTreeMap::new()
    } else {
        config.members()?
    };
    let consensus_config = ConsensusConfig::new(config.id, config.data_dir.clone(), founders);
    let (consensus, raft_service) =
        Consensus::open(consensus_config, &*ports.disks, dialer.clone()).await?;
    let own = MemberKeys {
        keys: keys.clone(),
        sealing_keys: vault::ids(&sealing_keys),
    };
    let artifacts = Artifacts::open(&config.data_dir, consensus.clone(), dialer.clone(), own)?;
    let vault = Vault::new(sealing_keys, artifacts.clone(), consensus.clone());
    vault.check().await?;
    let levels = Levels {
        consensus: consensus.clone(),
        artifacts: artifacts.clone(),
    };
    let identity = MemberIdentity {
        levels: levels.clone(),
        config: config.clone(),
        consensus: consensus.clone(),
        vault: vault.clone(),
        keys: keys.clone(),
    };
    identity.catch_up()?;
    let authorizer = Authorizer::new(consensus.clone(), &config);
    if !authorizer.is_closed() {
        tracing::warn!(
            "connections are not encrypted and need no credentials; to change that: kctl cluster encrypt"
        );
    }
    let open = authorizer.clone();
    let takes_plain: Arc<dyn Fn() -> bool + Send + Sync> = Arc::new(move || !open.is_closed());
    let acceptor =
        |listener, alpn| Acceptor::new(listener, keys.clone(), alpn, takes_plain.clone());

    let inventory = Arc::new(Inventory::default());
    let (report, reported) = watch::channel(Arc::default());
    let (views, viewed) = watch::channel(Arc::default());
    let (holdings, held) = watch::channel(BTreeMap::new());
    let publisher = StatusPublisher {
        consensus: consensus.clone(),
        inventory: inventory.clone(),
        report: reported,
        holdings: held,
        dialer: dialer.clone(),
        keys: keys.clone(),
    };
    let api = Api {
        consensus: consensus.clone(),
        inventory: inventory.clone(),
        publisher: publisher.clone(),
        artifacts: artifacts.clone(),
        vault: vault.clone(),
        levels,
        identity: identity.clone(),
        views: viewed,
        comparisons: Arc::default(),
        address: config.address()?,
        shutdown: shutdown.clone(),
    };

    // These tasks finish their work before they stop.
    let mut tasks = JoinSet::new();
    tasks.spawn(identity.keep(shutdown.clone()).map(Ok));
    tasks.spawn(artifacts.clone().run(shutdown.clone()).map(Ok));
    let sealer = vault.clone();
    let token = shutdown.clone();
    tasks.spawn(async move { sealer.keep_stored(&token).await });
    let counters = Counters::of(&consensus);
    if let Some(webhook) = webhook {
        let reporting = webhook.run(
            publisher.clone(),
            api.views.clone(),
            counters.webhook.clone(),
            shutdown.clone(),
        );
        tasks.spawn(reporting.map(Ok));
    }

    // These can be dropped at any point.
    let mut spawn = |task: BoxFuture<'static, Result<(), Fault>>| {
        tasks.spawn(
            shutdown
                .clone()
                .run_until_cancelled_owned(task)
                .map(|ended| ended.unwrap_or(Ok(()))),
        );
    };
    let dir = config.data_dir.clone();
    let marked = consensus.clone();
    let member = consensus.clone();
    spawn(async move { data_dir::keep_marked(&dir, &marked).await }.boxed());
    spawn(async move { Err(member.rejected().await) }.boxed());
    spawn(
        controller::run(
            consensus.clone(),
            artifacts.clone(),
            vault.clone(),
            holdings,
        )
        .map(Ok)
        .boxed(),
    );
    spawn(departure::watch(consensus.clone(), artifacts.clone()).boxed());
    if let Some(members) = config.join.clone() {
        spawn(join::run(consensus.clone(), config.address()?.grpc, members, dialer).boxed());
    }
    spawn(
        orchestrator::run(consensus.clone(), inventory, report)
            .map(Ok)
            .boxed(),
    );
    spawn(publisher.clone().run(views).map(Ok).boxed());
    spawn(api.clone().undo_harmful_revisions().map(Ok).boxed());
    spawn(
        counters
            .clone()
            .run(consensus.clone(), api.views.clone())
            .map(Ok)
            .boxed(),
    );
    let (health, health_service) = tonic_health::server::health_reporter();
    spawn(report_health(health, consensus.watch_leadership()).boxed());

    let forwarder = Forwarder {
        publisher: publisher.clone(),
        shutdown: shutdown.clone(),
    };
    let guarded = AuthLayer(Arc::new(authorizer.clone()), Arc::new(forwarder));
    let peers = server()
        .add_service(guarded.of(raft_service))
        .add_service(guarded.of(PeerServiceServer::new(artifacts.clone())));
    tasks.spawn(serve(peers, acceptor(raft, Alpn::Grpc), shutdown.clone()));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let unreflected = |e| Fault::new(Code::INTERNAL, format!("reflection: {e}"));
    let public = Routes::default()
        .add_service(
            guarded.of(v1::plugin_service_server::PluginServiceServer::new(
                api.clone(),
            )),
        )
        .add_service(
            guarded.of(v1::operation_service_server::OperationServiceServer::new(
                api.clone(),
            )),
        )
        .add_service(guarded.of(v1::node_service_server::NodeServiceServer::new(api.clone())))
        .add_service(
            guarded.of(v1::group_service_server::GroupServiceServer::new(
                api.clone(),
            )),
        )
        .add_service(
            guarded.of(
                v1::cluster_service_server::ClusterServiceServer::new(api.clone())
                    .max_decoding_message_size(MAX_ANONYMOUS_MESSAGE),
            ),
        )
        .add_service(
            guarded.of(
                v1::config_service_server::ConfigServiceServer::new(api.clone())
                    .max_decoding_message_size(MAX_MESSAGE),
            ),
        )
        .add_service(
            guarded.of(
                v1::artifact_service_server::ArtifactServiceServer::new(api.clone())
                    .max_decoding_message_size(MAX_IMPORT_MESSAGE),
            ),
        )
        .add_service(
            guarded.of(v1::auth_service_server::AuthServiceServer::new(api.clone())
                .max_decoding_message_size(MAX_ANONYMOUS_MESSAGE)),
        )
        .add_service(
            guarded.of(
                agent::agent_service_server::AgentServiceServer::new(AgentApi(api.clone().into()))
                    .max_decoding_message_size(MAX_MESSAGE),
            ),
        )
        .add_service(guarded.of(health_service.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE)))
        .add_service(guarded.of(reflection().build_v1().map_err(unreflected)?))
        // Most tools still use this version.
        .add_service(guarded.of(reflection().build_v1alpha().map_err(unreflected)?))
        .prepare();
    tasks.spawn(serve(
        server().add_routes(public.clone()),
        acceptor(grpc, Alpn::Grpc),
        shutdown.clone(),
    ));

    let own_names = CertificateNames::of(&config)
        .into_iter()
        .flat_map(|names| names.configured);
    let router = http::router(HttpState {
        views: api.views.clone(),
        grpc: public,
        member: config.id,
        version: env!("CARGO_PKG_VERSION"),
        reads: Arc::new(api),
        counters,
        authorizer: Some(authorizer),
        vault: Some(vault),
        allowed_hosts: http::hosts_for(config.listen.http, own_names),
        shutdown: shutdown.clone(),
    });
    tasks.spawn(http::serve(router, acceptor(web, Alpn::Http), shutdown.clone()).map(Ok));
    tracing::info!(member = config.id, grpc = %config.listen.grpc, http = %config.listen.http, started = %Timestamp::now(), "member is up");

    let outcome = tokio::select! {
        () = shutdown.cancelled() => Ok(()),
        Some(ended) = tasks.join_next() => ended.unwrap_or_else(|e| Err(Fault::new(Code::INTERNAL, format!("a task failed: {e}")))),
    };
    shutdown.cancel();
    // Open streams end with the token. Tasks that are still running after that are dropped with the runtime.
    let _late = tokio::time::timeout(Duration::from_secs(3), async {
        while tasks.join_next().await.is_some() {}
    })
    .await;
    publisher.consensus.shutdown().await;
    outcome
}

fn server() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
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
        health.set_service_status("", status).await;
        if leadership.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Wraps services so that their callers pass the authorizer.
struct AuthLayer(Arc<Authorizer>, Arc<Forwarder>);

impl AuthLayer {
    fn of<S>(&self, service: S) -> AuthorizedService<S> {
        AuthorizedService {
            service,
            authorizer: self.0.clone(),
            forwarder: self.1.clone(),
        }
    }
}

async fn serve(
    router: tonic::transport::server::Router,
    acceptor: Acceptor,
    shutdown: CancellationToken,
) -> Result<(), Fault> {
    let incoming = stream::unfold(acceptor, |mut acceptor| async {
        let served = acceptor.next().await;
        Some((Ok::<_, std::io::Error>(served), acceptor))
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
