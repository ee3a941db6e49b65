//! Everything a member uses of the outside world. A simulation replaces it.

use std::sync::Arc;

use kctl_net::network::{Network, Tcp};
use kctl_raft::{Disks, SNAPSHOT_EVERY, Sled};

#[derive(Clone, Debug)]
pub struct MemberPorts {
    pub network: Arc<dyn Network>,
    /// For the log and the snapshots.
    pub disks: Arc<dyn Disks>,
    /// Log entries between two snapshots on those disks.
    pub snapshot_every: u64,
}

/// The real network and disks.
impl Default for MemberPorts {
    fn default() -> Self {
        Self {
            network: Arc::new(Tcp),
            disks: Arc::new(Sled),
            snapshot_every: SNAPSHOT_EVERY,
        }
    }
}
