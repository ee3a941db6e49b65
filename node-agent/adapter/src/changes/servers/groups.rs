//! Moves the plugin servers that the agent starts into the control groups (cgroups) of Kong's
//! master.
//!
//! systemd ends all processes in a unit's group together. Without the move, a server would end with
//! the agent's unit or with the caller of `--local`, while Kong still needs it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_host::blocking::run_blocking;
use kctl_kong::process::ProcessId;
use kctl_kong::servers::Server;
use kctl_shared::spec::Failure;

use crate::Kong;

/// What the agent remembers about its moves.
#[derive(Debug, Default)]
pub(crate) struct ServerGroups {
    /// The last move of each server, by the server's directory. A move searches all processes, so
    /// it is not repeated.
    moves: BTreeMap<PathBuf, Move>,
    /// The servers that Kong's master was to start in the last reload.
    left_to_master: Vec<Server>,
}

/// An attempt to move a server into the control groups of `master`.
#[derive(Debug)]
struct Move {
    master: ProcessId,
    outcome: Result<(), Failure>,
}

impl ServerGroups {
    /// Why the last move of `server` failed, if it did.
    pub(super) fn failure(&self, server: &Server) -> Option<Failure> {
        self.moves.get(&server.home())?.outcome.clone().err()
    }

    pub(super) fn forget(&mut self, home: &Path) {
        self.moves.remove(home);
        self.left_to_master.retain(|server| server.home() != home);
    }
}

impl Kong {
    /// Moves a running server to the groups of `master`, once.
    pub(super) async fn move_server_to_cgroups(&self, server: &Server, master: ProcessId) {
        let home = server.home();
        let last_master = self
            .server_groups
            .lock()
            .moves
            .get(&home)
            .map(|last| last.master);
        if last_master == Some(master) {
            return;
        }

        let server = server.clone();
        let outcome = run_blocking(move || server.join_control_groups(master.pid)).await;
        self.server_groups
            .lock()
            .moves
            .insert(home, Move { master, outcome });
    }

    /// Gets servers that no worker uses yet into the groups of `master`, right before a reload.
    ///
    /// Only root may move a process to another unit. Other users stop the server, and the master
    /// starts it again when it runs the query command. If the master failed to do so in the last
    /// reload, this reload is the rollback, and leaves the servers where they are.
    pub(super) async fn move_servers_before_reload(
        &self,
        unused: Vec<Server>,
        master: ProcessId,
    ) -> Result<(), Failure> {
        let left_last_time = std::mem::take(&mut self.server_groups.lock().left_to_master);
        let can_master_start = left_last_time
            .iter()
            .all(|server| server.listens_since().is_some());

        let move_or_stop = move || {
            let mut to_stop = Vec::new();
            for server in unused {
                let is_moved = server.join_control_groups(master.pid).is_ok();
                if !is_moved && can_master_start {
                    to_stop.push(server);
                }
            }
            to_stop.iter().for_each(Server::stop);
            Ok(to_stop)
        };
        let stopped = run_blocking(move_or_stop).await?;
        self.server_groups.lock().left_to_master = stopped;
        Ok(())
    }
}
