//! Creates the gRPC services for clients and agents, and gives each what it needs. REST calls the
//! same ones.

use std::sync::Arc;

use futures_util::FutureExt as _;
use kctl_net::network::MAX_MESSAGE;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto;
use kctl_protocol::proto::agent::agent_service_server::AgentServiceServer;
use kctl_protocol::proto::v1::artifact_service_server::ArtifactServiceServer;
use kctl_protocol::proto::v1::auth_service_server::AuthServiceServer;
use kctl_protocol::proto::v1::change_service_server::ChangeServiceServer;
use kctl_protocol::proto::v1::cluster_service_server::ClusterServiceServer;
use kctl_protocol::proto::v1::config_service_server::ConfigServiceServer;
use kctl_protocol::proto::v1::group_service_server::GroupServiceServer;
use kctl_protocol::proto::v1::node_service_server::NodeServiceServer;
use kctl_protocol::proto::v1::operation_service_server::OperationServiceServer;
use kctl_protocol::proto::v1::plugin_service_server::PluginServiceServer;
use kctl_rollout::waiting::WaitingReport;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic_health::pb::health_server::{Health, HealthServer};

use super::{AuthLayer, Parts, Tasks};
use crate::access::MAX_ANONYMOUS_MESSAGE;
use crate::access::request_limits::MAX_REQUEST_BYTES;
use crate::api::agent::AgentApi;
use crate::api::artifact::ArtifactApi;
use crate::api::auth::AuthApi;
use crate::api::changes::ChangeApi;
use crate::api::changes::steps::StepRunner;
use crate::api::cluster::ClusterApi;
use crate::api::comparisons::{Comparisons, OpenQuestions};
use crate::api::configs::ConfigApi;
use crate::api::configs::store::RevisionStore;
use crate::api::group::GroupApi;
use crate::api::node::NodeApi;
use crate::api::operation::OperationApi;
use crate::api::plugin::PluginApi;
use crate::api::reads::LocalReads;
use crate::orchestrator;

/// Also spawns the leader's loop, which calls services, and returns what the HTTP server reads directly.
pub(super) fn start(
    parts: &Parts,
    auth: &AuthLayer,
    health: HealthServer<impl Health>,
    wait_reasons: watch::Sender<Arc<WaitingReport>>,
    ends_with_command: bool,
    tasks: &mut Tasks,
) -> Result<(Routes, LocalReads), Fault> {
    let member = || parts.member.clone();
    let questions = Arc::<Mutex<OpenQuestions>>::default();
    let comparisons = Comparisons {
        member: member(),
        questions: questions.clone(),
    };

    let plugins = PluginApi {
        member: member(),
        artifacts: parts.artifacts.clone(),
    };
    let operations = OperationApi {
        member: member(),
        shutdown: parts.shutdown.clone(),
    };
    let nodes = NodeApi { member: member() };
    let groups = GroupApi {
        member: member(),
        comparisons: comparisons.clone(),
    };
    let cluster = ClusterApi {
        member: member(),
        views: parts.views.clone(),
        artifacts: parts.artifacts.clone(),
        vault: parts.vault.clone(),
        keys: parts.identity.keys.clone(),
        shutdown: parts.shutdown.clone(),
    };
    let credentials = AuthApi {
        member: member(),
        identity: parts.identity.clone(),
        artifacts: parts.artifacts.clone(),
        dialer: parts.member.publisher.dialer.clone(),
    };
    let artifacts = ArtifactApi {
        member: member(),
        artifacts: parts.artifacts.clone(),
        questions: questions.clone(),
    };
    let agents = AgentApi {
        member: member(),
        artifacts: parts.artifacts.clone(),
        vault: parts.vault.clone(),
        questions,
        shutdown: parts.shutdown.clone(),
    };
    let reads = LocalReads {
        member: member(),
        artifacts: artifacts.clone(),
        has_configured_token: parts.identity.config.tls.admin_token_file.is_some(),
    };

    let revisions = RevisionStore {
        member: member(),
        vault: parts.vault.clone(),
    };
    let configs = Arc::new(ConfigApi {
        member: member(),
        revisions: revisions.clone(),
        comparisons,
        rehearsals: Mutex::default(),
    });

    let steps = Arc::new(StepRunner {
        member: member(),
        vault: parts.vault.clone(),
        plugins: plugins.clone(),
        configs: configs.clone(),
    });
    let changes = Arc::new(ChangeApi {
        member: member(),
        revisions,
        artifacts: parts.artifacts.clone(),
        steps: steps.clone(),
    });
    if !ends_with_command {
        tasks.spawn_cancellable(changes.clone().undo_breakdowns().map(Ok));
    }
    tasks.spawn_cancellable(orchestrator::run(steps, wait_reasons).map(Ok));

    // Anonymous callers can reach these services, so they accept only small messages.
    let cluster =
        ClusterServiceServer::new(cluster).max_decoding_message_size(MAX_ANONYMOUS_MESSAGE);
    let credentials =
        AuthServiceServer::new(credentials).max_decoding_message_size(MAX_ANONYMOUS_MESSAGE);
    let health = health.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE);

    let changes =
        ChangeServiceServer::from_arc(changes).max_decoding_message_size(MAX_REQUEST_BYTES);
    let configs =
        ConfigServiceServer::from_arc(configs).max_decoding_message_size(MAX_REQUEST_BYTES);
    let artifacts =
        ArtifactServiceServer::new(artifacts).max_decoding_message_size(MAX_REQUEST_BYTES);
    let agents = AgentServiceServer::new(agents).max_decoding_message_size(MAX_MESSAGE);

    let reflection_error = |e| Fault::new(Code::INTERNAL, format!("reflection: {e}"));
    let routes = Routes::default()
        .add_service(auth.wrap(PluginServiceServer::new(plugins)))
        .add_service(auth.wrap(OperationServiceServer::new(operations)))
        .add_service(auth.wrap(NodeServiceServer::new(nodes)))
        .add_service(auth.wrap(GroupServiceServer::new(groups)))
        .add_service(auth.wrap(cluster))
        .add_service(auth.wrap(changes))
        .add_service(auth.wrap(configs))
        .add_service(auth.wrap(artifacts))
        .add_service(auth.wrap(credentials))
        .add_service(auth.wrap(agents))
        .add_service(auth.wrap(health))
        .add_service(auth.wrap(reflection().build_v1().map_err(reflection_error)?))
        // Most tools still use this version.
        .add_service(auth.wrap(reflection().build_v1alpha().map_err(reflection_error)?));
    Ok((routes.prepare(), reads))
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
