//! gRPC health checks and reflection, for tools that do not know kctl.

use std::time::Duration;

use kctl_net::network::Timeouts;
use kctl_net::tls::Bearer;
use kctl_stand_in::dev::access::load_admin_credentials;
use kctl_tests::cluster::Cluster;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

const TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(5),
    keepalive: Duration::from_secs(5),
};

type Connection = InterceptedService<Channel, Bearer>;

async fn reflect(channel: Connection, question: MessageRequest) -> ServerReflectionResponse {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(question),
    };
    let requests = tokio_stream::iter([request]);
    let mut answers = ServerReflectionClient::new(channel)
        .server_reflection_info(requests)
        .await
        .unwrap()
        .into_inner();
    answers.message().await.unwrap().unwrap()
}

#[tokio::test]
async fn members_support_health_checks_and_reflection() {
    let cluster = tokio::task::spawn_blocking(|| Cluster::start(3, 1))
        .await
        .unwrap();
    for member in cluster.members() {
        let url = member["grpc"].as_str().unwrap().to_owned();
        let (dialer, bearer) = load_admin_credentials(&cluster.dir).unwrap();
        let channel =
            InterceptedService::new(dialer.connect(&url, TIMEOUTS).await.unwrap(), bearer);

        // An empty name asks for the health of the whole server.
        let request = HealthCheckRequest {
            service: String::new(),
        };
        let health = HealthClient::new(channel.clone())
            .check(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            health.status(),
            tonic_health::pb::health_check_response::ServingStatus::Serving
        );

        // Reflection lists each service, and has its descriptor.
        let list_response =
            reflect(channel.clone(), MessageRequest::ListServices(String::new())).await;
        let Some(MessageResponse::ListServicesResponse(services)) = list_response.message_response
        else {
            panic!("{list_response:?}")
        };
        let names: Vec<_> = services.service.iter().map(|s| s.name.as_str()).collect();
        for service in [
            "PluginService",
            "OperationService",
            "NodeService",
            "ClusterService",
        ] {
            let name = format!("kctl.v1.{service}");
            assert!(names.contains(&name.as_str()), "{name} is not in {names:?}");
            let file_response =
                reflect(channel.clone(), MessageRequest::FileContainingSymbol(name)).await;
            assert!(
                matches!(
                    file_response.message_response,
                    Some(MessageResponse::FileDescriptorResponse(_))
                ),
                "{file_response:?}"
            );
        }
    }

    tokio::task::spawn_blocking(move || drop(cluster))
        .await
        .unwrap();
}
