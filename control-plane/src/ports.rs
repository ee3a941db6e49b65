//! Everything a member uses of the outside world. A simulation replaces it.

use std::sync::Arc;

use kctl_net::network::{Network, Tcp};
use kctl_raft::{Disks, SNAPSHOT_EVERY, Sled};
use tokio::runtime::Handle;

#[derive(Clone, Debug)]
pub struct MemberPorts {
    pub network: Arc<dyn Network>,
    /// For the log and the snapshots.
    pub disks: Arc<dyn Disks>,
    /// Log entries between two snapshots on those disks.
    pub snapshot_every: u64,
    /// Runs Raft and the server for other members; `None`: the runtime of everything else.
    ///
    /// A runtime takes its tasks in turn. On a shared one, a heartbeat waits behind the sessions of
    /// thousands of agents, and the followers replace a leader that is only busy.
    pub raft_runtime: Option<Handle>,
    /// It runs inside one command, as with `--local`, and so begins no change of its own.
    pub ends_with_command: bool,
}

/// The real network and disks.
impl Default for MemberPorts {
    fn default() -> Self {
        Self {
            network: Arc::new(Tcp),
            disks: Arc::new(Sled),
            snapshot_every: SNAPSHOT_EVERY,
            raft_runtime: None,
            ends_with_command: false,
        }
    }
}
