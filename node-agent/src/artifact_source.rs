//! The port through which the agent gets an artifact, the archive of a release.

use std::path::Path;

use async_trait::async_trait;
use kctl_net::blob::Blob;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;

/// Where artifacts come from.
#[async_trait]
pub trait ArtifactSource: Send + Sync {
    /// Fetches the artifact with this digest. A large one is spooled to the directory `temporary`.
    ///
    /// # Errors
    /// Any reason why the fetch failed; the agent retries it.
    async fn fetch(&self, digest: &Digest, temporary: &Path) -> Result<Blob, Fault>;
}
