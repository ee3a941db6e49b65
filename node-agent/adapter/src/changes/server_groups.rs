//! Remembers the moves of plugin servers into the control groups (cgroups) of Kong's master, which
//! `servers/groups.rs` makes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_kong::process::ProcessId;
use kctl_kong::servers::Server;
use kctl_protocol::spec::Failure;

/// What the agent remembers about its moves.
#[derive(Debug, Default)]
pub(crate) struct ServerGroups {
    /// The last move of each server, by the server's directory. A move searches all processes, so
    /// it is not repeated.
    pub moves: BTreeMap<PathBuf, Move>,
    /// The servers that Kong's master was to start in the last reload.
    pub left_to_master: Vec<Server>,
}

/// An attempt to move a server into the control groups of `master`.
#[derive(Debug)]
pub(crate) struct Move {
    pub master: ProcessId,
    pub outcome: Result<(), Failure>,
}

impl ServerGroups {
    /// Why the last move of `server` failed, if it did.
    pub fn failure(&self, server: &Server) -> Option<Failure> {
        self.moves.get(&server.home())?.outcome.clone().err()
    }

    pub fn forget(&mut self, home: &Path) {
        self.moves.remove(home);
        self.left_to_master.retain(|server| server.home() != home);
    }
}
