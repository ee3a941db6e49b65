//! Uploads a plugin that the agent has discovered on the node, when the leader asks for its files.
//!
//! The request has no reply on the session's stream: the leader sees whether the upload arrives.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use kctl_host::blocking::run_blocking;
use kctl_net::blob::Blob;
use kctl_net::network::Dialer;
use kctl_package::{Package, upload};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::proto::v1::artifact_service_client::ArtifactServiceClient;
use kctl_protocol::spec::FoundPlugin;
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;

use super::AgentSession;
use crate::leader::{self, TIMEOUTS};
use crate::packages::Packages;

impl AgentSession {
    /// Starts the upload in a task of its own, so that the stream continues.
    pub(super) fn spawn_upload(&self, request: pb::Collect) {
        let found = self.find_requested_plugin(&request);
        let packages = self.packages.clone();
        let url = self.current.borrow().grpc.clone();
        let dialer = self.dialer.clone();
        tokio::spawn(async move {
            let pb::Collect { plugin, digest, .. } = request;
            let Some(found) = found else {
                tracing::warn!(%plugin, %digest, "the plugin to upload is gone or has changed");
                return;
            };
            match pack_and_upload(packages, found, &url, &dialer).await {
                Ok(()) => tracing::info!(%plugin, "uploaded a plugin found on this node"),
                Err(fault) => {
                    tracing::warn!(%plugin, %fault, "could not upload a plugin found on this node")
                }
            }
        });
    }

    /// Finds the plugin, if it still has the digest that the leader asks for. It is a discovered
    /// one, or a release that the node got after the cluster's backup.
    fn find_requested_plugin(&self, request: &pb::Collect) -> Option<FoundPlugin> {
        let status = self.status.borrow();
        let plugin = request.plugin.parse().ok()?;
        let is_loaded = true;
        let found = match status
            .plugins
            .get(&plugin)
            .and_then(|report| report.loaded.as_ref())
        {
            Some(release) => self
                .packages
                .describe_own_plugin(plugin, release, is_loaded),
            None => status
                .found
                .iter()
                .find(|found| found.plugin == plugin)?
                .clone(),
        };
        let is_unchanged = found.digest?.to_string() == request.digest;
        is_unchanged.then_some(found)
    }
}

async fn pack_and_upload(
    packages: Packages,
    found: FoundPlugin,
    url: &str,
    dialer: &Dialer,
) -> Result<(), Fault> {
    let (mut package, artifact) = run_blocking(move || packages.build_artifact(&found))
        .await
        .map_err(|failure| Fault::new(failure.code, failure.message))?;
    let channel = dialer.connect(url, TIMEOUTS).await?;
    let mut client = ArtifactServiceClient::new(channel);

    match send_artifact(&mut client, &package, &artifact).await {
        // The cluster already has a release with this version but other files, for example from a
        // failed install. So retry under a generated version.
        Err(fault) if fault.code == Code::VERSION_CONFLICT => {
            package.version = package.generated_version();
            send_artifact(&mut client, &package, &artifact).await
        }
        outcome => outcome,
    }
}

async fn send_artifact(
    client: &mut ArtifactServiceClient<Channel>,
    package: &Package,
    artifact: &Blob,
) -> Result<(), Fault> {
    let no_signature = "";
    let header = tokio_stream::once(upload::header(package, artifact.size(), no_signature));
    // A read error ends the stream early, so the leader rejects the upload as incomplete.
    let chunks = artifact.pieces().map_while(Result::ok).map(upload::chunk);
    let messages: BoxStream<'static, _> = Box::pin(header.chain(chunks));
    // Without the box, the compiler cannot tell that this future is `Send`.
    let call: BoxFuture<'_, _> = Box::pin(client.upload(messages));
    call.await.map(drop).map_err(leader::fault)
}
