//! Moves the plugin servers that the agent starts into the control groups (cgroups) of Kong's
//! master.
//!
//! systemd ends all processes in a unit's group together. Without the move, a server would end with
//! the agent's unit or with the caller of `--local`, while Kong still needs it.

use kctl_host::blocking::run_blocking;
use kctl_kong::process::ProcessId;
use kctl_kong::servers::Server;
use kctl_protocol::spec::Failure;

use crate::Kong;
use crate::changes::server_groups::Move;

impl Kong {
    /// Moves a running server to the groups of `master`, once.
    pub(super) async fn move_server_to_cgroups(&self, server: &Server, master: ProcessId) {
        let home = server.home();
        let last_master = self
            .changes
            .server_groups()
            .moves
            .get(&home)
            .map(|last| last.master);
        if last_master == Some(master) {
            return;
        }

        let server = server.clone();
        let outcome = run_blocking(move || server.join_control_groups(master.pid)).await;
        self.changes
            .server_groups()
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
        let left_last_time = std::mem::take(&mut self.changes.server_groups().left_to_master);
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
        self.changes.server_groups().left_to_master = stopped;
        Ok(())
    }
}
