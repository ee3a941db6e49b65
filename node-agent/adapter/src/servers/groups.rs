//! Moves the processes of plugins in Go (plugin servers) into the control groups (cgroups) of
//! Kong's master.
//!
//! systemd ends all processes in a unit's group together. Without the move, a server that the agent
//! has started would end with the agent's unit or with the caller of `--local`, while Kong still
//! needs it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_host::blocking::run_blocking;
use kctl_kong::process::ProcessId;
use kctl_kong::servers::ReleaseServer;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;

/// What the agent remembers about its moves.
#[derive(Debug, Default)]
pub(super) struct GroupMoves {
    /// The last move of each server, by the server's directory.
    last_moves: BTreeMap<PathBuf, Move>,
    /// The servers that the agent stopped before the last reload, for Kong's master to start.
    stopped: Vec<ReleaseServer>,
}

/// An attempt to move a server into the control groups of `master`.
#[derive(Debug)]
struct Move {
    master: ProcessId,
    outcome: Result<(), Failure>,
}

impl GroupMoves {
    /// Why the last move of `server` failed, if it did.
    pub fn failure(&self, server: &ReleaseServer) -> Option<Failure> {
        self.last_moves.get(&server.home())?.outcome.clone().err()
    }

    pub fn forget(&mut self, home: &Path) {
        self.last_moves.remove(home);
        self.stopped.retain(|server| server.home() != home);
    }
}

/// Moves a running server. Tries only once for each master, because a move searches all processes.
pub(super) async fn move_once(moves: &Mutex<GroupMoves>, server: ReleaseServer, master: ProcessId) {
    let home = server.home();
    let last_master = moves.lock().last_moves.get(&home).map(|last| last.master);
    if last_master == Some(master) {
        return;
    }
    let outcome = run_blocking(move || server.join_control_groups(master.pid)).await;
    moves
        .lock()
        .last_moves
        .insert(home, Move { master, outcome });
}

/// Moves `servers`, which no worker uses yet, right before a reload.
///
/// Only root may move a process to another unit. So the agent stops each server that it cannot
/// move. Kong's master starts it again during the reload, and thus inside its own groups.
pub(super) async fn move_or_stop(
    moves: &Mutex<GroupMoves>,
    mut servers: Vec<ReleaseServer>,
    master: ProcessId,
) -> Result<(), Failure> {
    // If a server that was stopped for the last reload is still down, the master has failed to
    // start it. The coming reload is then the rollback. It stops no server, so that it cannot
    // fail in the same way.
    let stopped_last_time = std::mem::take(&mut moves.lock().stopped);
    let is_any_still_down = stopped_last_time
        .iter()
        .any(|server| server.listens_since().is_none());

    let stopped = run_blocking(move || {
        // Try to move each server, and keep the list of those that could not be moved.
        servers.retain(|server| server.join_control_groups(master.pid).is_err());
        if is_any_still_down {
            return Ok(Vec::new());
        }
        servers.iter().for_each(ReleaseServer::stop);
        Ok(servers)
    })
    .await?;
    moves.lock().stopped = stopped;
    Ok(())
}
