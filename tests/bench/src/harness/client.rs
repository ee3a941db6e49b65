//! A client of the leader, for the requests that users make.

use std::time::Duration;

use bytes::Bytes;
use kctl_inside_tests::fleet::members::Connection;
use kctl_package::Package;
use kctl_package::upload::messages;
use kctl_protocol::proto::v1::artifact_service_client::ArtifactServiceClient;
use kctl_protocol::proto::v1::operation_service_client::OperationServiceClient;
use kctl_protocol::proto::v1::plugin_service_client::PluginServiceClient;
use kctl_protocol::proto::v1::{GetOperationRequest, InstallRequest, RolloutPolicy, Target};

/// Maximum size of an answer: the view of an operation names every node in every step.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct Client(pub Connection);

impl Client {
    pub async fn upload(&self, package: &Package) {
        let bytes = Bytes::from(package.to_artifact());
        let stream = tokio_stream::iter(messages(package, &bytes, ""));
        ArtifactServiceClient::new(self.0.clone())
            .upload(stream)
            .await
            .unwrap();
    }

    /// Installs on all nodes at once. Returns the operation's id.
    pub async fn install(&mut self, package: &Package) -> String {
        let request = InstallRequest {
            request_id: uuid::Uuid::new_v4().to_string(),
            plugin: package.plugin.to_string(),
            digest: package.digest().to_string(),
            version: package.version.clone(),
            group: "default".into(),
            target: Some(Target {
                all_nodes: true,
                nodes: Vec::new(),
            }),
            policy: Some(RolloutPolicy {
                waves: vec!["100%".to_owned()],
                max_parallel: "100%".to_owned(),
                ..RolloutPolicy::default()
            }),
            ..InstallRequest::default()
        };
        let mut client =
            PluginServiceClient::new(self.0.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        client
            .install(request)
            .await
            .unwrap()
            .into_inner()
            .operation
            .unwrap()
            .id
    }

    /// Waits until the operation succeeds.
    ///
    /// # Panics
    /// If it fails, is aborted or pauses.
    pub async fn wait_for_success(&self, id: &str) {
        let mut client = OperationServiceClient::new(self.0.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        loop {
            let view = client
                .get(GetOperationRequest { id: id.into() })
                .await
                .unwrap()
                .into_inner();
            match view.phase.as_str() {
                "Succeeded" => return,
                "Failed" | "Aborted" | "Paused" => panic!("{view:?}"),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}
