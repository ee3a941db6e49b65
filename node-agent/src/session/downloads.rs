//! Downloads artifacts from the member of the present session. It uses the session's connection, so a release for thousands of
//! agents costs the member no TLS handshakes.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use kctl_net::network::Dialer;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::DownloadRequest;
use kctl_shared::proto::v1::artifact_service_client::ArtifactServiceClient;
use tokio::sync::watch;
use tonic::Status;

use crate::agent::ArtifactSource;
use crate::leader::{CurrentMember, TIMEOUTS};

/// How long a download may stall. It is long because the member may serve thousands of agents at once.
const STALL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Downloads {
    pub current: watch::Receiver<CurrentMember>,
    pub dialer: Dialer,
}

/// The bytes received so far, up to the size limit of an artifact.
pub(crate) struct DownloadBuffer {
    pub bytes: Vec<u8>,
    limit: usize,
}

impl DownloadBuffer {
    pub fn new() -> Self {
        let limit = usize::try_from(MAX_ARTIFACT).unwrap_or(usize::MAX);
        Self { bytes: Vec::new(), limit }
    }

    pub fn take(&mut self, more: &[u8]) -> Result<(), Fault> {
        if self.bytes.len() + more.len() > self.limit {
            return Err(Fault::new(
                Code::ARCHIVE_TOO_LARGE,
                "the download exceeds the size limit of an artifact",
            ));
        }
        self.bytes.extend_from_slice(more);
        Ok(())
    }
}

#[async_trait]
impl ArtifactSource for Downloads {
    async fn fetch(&self, digest: &Digest) -> Result<Bytes, Fault> {
        let CurrentMember { grpc: url, channel } = self.current.borrow().clone();
        let channel = match channel {
            Some(channel) => channel,
            None => self.dialer.connect(&url, TIMEOUTS).await?,
        };

        let mut member = ArtifactServiceClient::new(channel);
        let request = DownloadRequest { digest: digest.to_string() };
        let mut chunks = unless_stalled(&url, member.download(request)).await?.into_inner();
        let mut arrived = DownloadBuffer::new();
        while let Some(chunk) = unless_stalled(&url, chunks.message()).await? {
            arrived.take(&chunk.data)?;
        }
        Ok(arrived.bytes.into())
    }
}

async fn unless_stalled<T>(url: &str, answer: impl Future<Output = Result<T, Status>>) -> Result<T, Fault> {
    let answer = tokio::time::timeout(STALL, answer).await;
    let answer = answer.map_err(|_| Fault::new(Code::UNREACHABLE, format!("{url}: the download stalled")))?;
    answer.map_err(|status| Fault::from_status(&status).0)
}
