//! Cache for artifacts that are being sent to agents. When a release is announced, every agent
//! wants the same bytes at once. So all transfers of an artifact share one [`Blob`], which holds a
//! small artifact in memory, and a large one as an open file. Each transfer needs one of a limited
//! number of slots.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use kctl_net::blob::Blob;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};

/// Most transfers at once. More would not be faster, and each needs a few buffers.
const MAX_CONCURRENT_TRANSFERS: usize = 256;

/// Artifacts that are being read or sent. They are dropped after their last transfer.
type CacheEntries = BTreeMap<Digest, Weak<OnceCell<Blob>>>;

#[derive(Debug)]
pub(super) struct ReadCache {
    entries: Mutex<CacheEntries>,
    slots: Arc<Semaphore>,
}

impl Default for ReadCache {
    fn default() -> Self {
        Self {
            entries: Mutex::default(),
            slots: Arc::new(Semaphore::new(MAX_CONCURRENT_TRANSFERS)),
        }
    }
}

/// An artifact for one receiver. Dropping it frees the slot for the next receiver.
#[derive(Debug)]
pub struct CachedArtifact {
    pub blob: Blob,
    /// Keeps the bytes cached for receivers that ask meanwhile.
    _cell: Arc<OnceCell<Blob>>,
    _slot: Option<OwnedSemaphorePermit>,
}

impl CachedArtifact {
    /// The bytes in pieces; the slot is freed with the last of them.
    pub fn pieces(self) -> impl Stream<Item = Result<Bytes, Fault>> + Send + 'static {
        self.blob.pieces().inspect(move |_| {
            // The closure owns `self`, and with it the slot, for as long as the stream lives.
            let _keep_alive = &self;
        })
    }
}

impl ReadCache {
    /// Waits for a free slot. Then returns the cached bytes, or reads them with `read`.
    pub(super) async fn get_or_read(
        &self,
        digest: &Digest,
        read: impl Future<Output = Result<Blob, Fault>>,
    ) -> Result<CachedArtifact, Fault> {
        // The semaphore is never closed.
        let slot = self.slots.clone().acquire_owned().await.ok();
        let cell = {
            let mut entries = self.entries.lock();
            let cached = entries.get(digest).and_then(Weak::upgrade);
            cached.unwrap_or_else(|| {
                let new = Arc::default();
                entries.retain(|_, cell| cell.strong_count() > 0);
                entries.insert(*digest, Arc::downgrade(&new));
                new
            })
        };
        let blob = cell.get_or_try_init(|| read).await?.clone();
        Ok(CachedArtifact {
            blob,
            _cell: cell,
            _slot: slot,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kctl_protocol::codes::Code;

    use super::*;

    #[tokio::test]
    async fn concurrent_transfers_share_one_read() {
        let cache = ReadCache::default();
        let reads = AtomicUsize::new(0);
        let digest = Digest::of(b"a");
        let read = || async {
            reads.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            Ok(Blob::from(vec![7; 100_000]))
        };
        let transfers = futures_util::future::try_join_all(
            (0..MAX_CONCURRENT_TRANSFERS).map(|_| cache.get_or_read(&digest, read())),
        );
        let transfers = transfers.await.unwrap();
        assert_eq!(reads.load(Ordering::Relaxed), 1);

        let one_more = tokio::time::timeout(
            std::time::Duration::from_millis(20),
            cache.get_or_read(&digest, read()),
        );
        assert!(one_more.await.is_err(), "it exceeds the limit of transfers");

        // This drops all other transfers, and ends the first.
        let first = transfers.into_iter().next().unwrap();
        let pieces: Vec<Bytes> = first.pieces().map(Result::unwrap).collect().await;
        assert_eq!(pieces.concat(), [7; 100_000]);
        cache.get_or_read(&digest, read()).await.unwrap();
        assert_eq!(
            reads.load(Ordering::Relaxed),
            2,
            "the cache is empty after the last transfer"
        );
    }

    #[tokio::test]
    async fn a_failed_read_is_retried() {
        let cache = ReadCache::default();
        let digest = Digest::of(b"a");
        let failed = cache
            .get_or_read(&digest, async {
                Err(Fault::new(Code::ARTIFACT_STORE, "no"))
            })
            .await;
        assert_eq!(failed.unwrap_err().code, Code::ARTIFACT_STORE);
        assert_eq!(
            cache
                .get_or_read(&digest, async { Ok(Blob::from("x")) })
                .await
                .unwrap()
                .blob
                .size(),
            1
        );
    }
}
