//! Keeps servers in Kong's control groups, so that they do not end with the agent's unit or with the caller of `--local`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_shared::spec::Failure;

use crate::gateway::kong::Kong;
use crate::gateway::process::ProcessId;
use crate::packages::blocking;
use crate::servers::Server;

#[derive(Debug, Default)]
pub(crate) struct ServerGroups {
    /// By home: the master that the server was last moved to, and the result. A move has to search all processes.
    moves: BTreeMap<PathBuf, (ProcessId, Result<(), Failure>)>,
    /// The servers that Kong's master was to start in the last reload.
    left_to_master: Vec<Server>,
}

impl ServerGroups {
    pub(super) fn failure(&self, server: &Server) -> Option<Failure> {
        self.moves.get(&server.home())?.1.clone().err()
    }

    pub(super) fn forget(&mut self, home: &Path) {
        self.moves.remove(home);
        self.left_to_master.retain(|server| server.home() != home);
    }
}

impl Kong {
    /// Moves a running server to the groups of `master`, once.
    pub(super) async fn move_server(&self, server: &Server, master: ProcessId) {
        let home = server.home();
        if self
            .server_groups
            .lock()
            .moves
            .get(&home)
            .is_none_or(|(known, _)| *known != master)
        {
            let server = server.clone();
            let outcome = blocking(move || server.join(master.pid)).await;
            self.server_groups
                .lock()
                .moves
                .insert(home, (master, outcome));
        }
    }

    /// Gets servers that no worker uses yet into the groups of `master`, right before a reload.
    ///
    /// Only root may move a process to another unit. Other users stop the server, and the master's query starts it again. If that
    /// has failed, the next reload does without it, because it is the rollback.
    pub(super) async fn hand_over(
        &self,
        unused: Vec<Server>,
        master: ProcessId,
    ) -> Result<(), Failure> {
        let earlier = std::mem::take(&mut self.server_groups.lock().left_to_master);
        let can_master_start = earlier
            .iter()
            .all(|server| server.listens_since().is_some());

        let move_or_stop = move || {
            let mut strays = unused;
            strays.retain(|server| server.join(master.pid).is_err() && can_master_start);
            strays.iter().for_each(Server::stop);
            Ok(strays)
        };
        let stopped = blocking(move_or_stop).await?;
        self.server_groups.lock().left_to_master = stopped;
        Ok(())
    }
}
