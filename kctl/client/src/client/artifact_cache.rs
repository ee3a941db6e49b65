//! Keeps the artifacts that a command has downloaded. Several of its steps read the installed
//! release, which has tens of megabytes in Go. A digest never gets other content.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kctl_protocol::fault::Fault;
use tokio::sync::Mutex;

/// Beyond this, artifacts are not kept.
const MAX_BYTES: usize = 512 << 20;

/// Clones share the artifacts.
#[derive(Clone, Debug, Default)]
pub struct ArtifactCache(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl ArtifactCache {
    /// Awaits `download` only if the artifact is not kept yet.
    pub async fn get_or_download(
        &self,
        digest: &str,
        download: impl Future<Output = Result<Vec<u8>, Fault>>,
    ) -> Result<Bytes, Fault> {
        if let Some(artifact) = self.0.lock().await.get(digest) {
            return Ok(artifact.clone());
        }
        let artifact = Bytes::from(download.await?);
        let mut kept = self.0.lock().await;
        let kept_bytes: usize = kept.values().map(Bytes::len).sum();
        if kept_bytes + artifact.len() <= MAX_BYTES {
            kept.insert(digest.to_owned(), artifact.clone());
        }
        Ok(artifact)
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn each_digest_is_downloaded_once() {
        let cache = ArtifactCache::default();
        for (digest, served, expected) in [("a", 1, 1), ("b", 2, 2), ("a", 3, 1)] {
            let artifact = cache.get_or_download(digest, ready(Ok(vec![served]))).await;
            assert_eq!(artifact, Ok(Bytes::from(vec![expected])));
        }
    }
}
