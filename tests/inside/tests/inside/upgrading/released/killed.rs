//! A member that is killed at any point of its migration repeats it, with the same result.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use kctl_net::network::dialer;
use kctl_protocol::fault::Fault;
use kctl_raft::{Consensus, ConsensusConfig, Disk, DiskWrite, Disks, KeyValue, Sled};
use kctl_state::state::{ClusterState, Command};
use kctl_tests::wait::until_async;

use super::local::V0_6;
use super::{InMemoryNetwork, ReleaseArchive};

/// Real disks that keep only the first writes. What remains is what a kill after them leaves.
#[derive(Clone, Debug, Default)]
struct CutDisks {
    /// Negative once a write was lost.
    writes_left: Arc<AtomicI64>,
    /// How often the member has purged its log.
    purges: Arc<AtomicI64>,
}

struct CutDisk(Arc<dyn Disk>, CutDisks);

impl Disks for CutDisks {
    fn open(&self, path: &Path) -> Result<Arc<dyn Disk>, Fault> {
        Ok(Arc::new(CutDisk(Sled.open(path)?, self.clone())))
    }

    fn open_log(&self, path: &Path) -> Result<Arc<dyn Disk>, Fault> {
        Ok(Arc::new(CutDisk(Sled.open_log(path)?, self.clone())))
    }
}

impl Disk for CutDisk {
    fn write(&self, changes: Vec<DiskWrite>) -> io::Result<()> {
        let Self(disk, counts) = self;
        let purges = changes
            .iter()
            .any(|change| matches!(change, DiskWrite::Put(key, _) if key == b"m/purged"));
        if counts.writes_left.fetch_sub(1, Ordering::SeqCst) > 0 {
            disk.write(changes)?;
        }
        counts.purges.fetch_add(purges.into(), Ordering::SeqCst);
        Ok(())
    }

    fn scan(&self, prefix: &[u8]) -> io::Result<Vec<KeyValue>> {
        self.0.scan(prefix)
    }
}

/// Runs the member until it has migrated its state, and then for as long as `is_done` is false.
async fn run_member(dir: &Path, disks: &CutDisks, is_done: impl Fn() -> bool) -> ClusterState {
    let config = ConsensusConfig {
        election_ms: (300, 400),
        ..ConsensusConfig::new(1, dir.to_owned(), BTreeMap::new())
    };
    let dialer = dialer(Arc::new(InMemoryNetwork::new()), false);
    // The former run may not have released the store yet.
    let (consensus, _service) = until_async("the store", || async {
        let opened = Consensus::open(config.clone(), disks, dialer.clone()).await;
        opened.inspect_err(|fault| println!("{fault}")).ok()
    })
    .await;
    if consensus.is_migration_due().await.unwrap() {
        let migration = Default::default();
        let outcomes = consensus.propose(vec![Command::Migrate { migration }]);
        outcomes.await.unwrap().remove(0).unwrap();
    }
    until_async("the member's work", || async { is_done().then_some(()) }).await;
    let state = consensus.capture().state;
    consensus.shutdown().await;
    state
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_is_cut_after_any_write_is_repeated() {
    for kept_writes in 0.. {
        let released = ReleaseArchive::unpack(V0_6);
        let dir = released.path("paused/member");
        let disks = CutDisks::default();
        disks.writes_left.store(kept_writes, Ordering::SeqCst);
        let has_purged = || disks.purges.load(Ordering::SeqCst) > 0;
        let uncut = run_member(&dir, &disks, has_purged).await;

        let whole_disks = CutDisks::default();
        whole_disks.writes_left.store(i64::MAX, Ordering::SeqCst);
        let has_lost_a_write = disks.writes_left.load(Ordering::SeqCst) < 0;
        let repeated = run_member(&dir, &whole_disks, || true).await;

        // Only the time and the log position of the migration may differ.
        assert_eq!(repeated.groups, uncut.groups, "{kept_writes}");
        assert_eq!(repeated.operations, uncut.operations, "{kept_writes}");
        assert_eq!(repeated.audit.count, uncut.audit.count, "{kept_writes}");
        let migration = repeated.audit.recent.back().unwrap();
        assert_eq!(migration.verb, "cluster.migrate");
        assert_eq!(
            migration.previous,
            uncut.audit.recent.back().unwrap().previous
        );
        if !has_lost_a_write {
            assert!(kept_writes > 4, "a migration writes more than that");
            return;
        }
    }
}
