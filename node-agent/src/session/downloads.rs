//! Downloads artifacts from the member of the present session. It uses the session's connection, so
//! a release for thousands of agents costs the member no TLS handshakes.

use std::path::Path;

use async_trait::async_trait;
use kctl_net::blob::{Blob, Spool};
use kctl_net::network::Dialer;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::DownloadRequest;
use kctl_protocol::proto::v1::artifact_service_client::ArtifactServiceClient;
use tokio::sync::watch;

use crate::artifact_source::ArtifactSource;
use crate::leader::{CurrentMember, with_stall_timeout};

#[derive(Clone, Debug)]
pub struct Downloads {
    pub current: watch::Receiver<CurrentMember>,
    pub dialer: Dialer,
}

#[async_trait]
impl ArtifactSource for Downloads {
    async fn fetch(&self, digest: &Digest, temporary: &Path) -> Result<Blob, Fault> {
        let current = self.current.borrow().clone();
        let url = &current.grpc;
        let mut member = ArtifactServiceClient::new(current.connect(&self.dialer).await?);
        let request = DownloadRequest {
            digest: digest.to_string(),
        };
        let mut chunks = with_stall_timeout(url, member.download(request))
            .await?
            .into_inner();
        let mut spool = Spool::new(temporary, MAX_ARTIFACT);
        while let Some(chunk) = with_stall_timeout(url, chunks.message()).await? {
            spool.push(&chunk.data).await?;
        }
        spool.finish().await
    }
}
