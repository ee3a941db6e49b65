//! Records which of Kong's workers may use a plugin server, the process that runs a Go plugin.
//!
//! Each reload gets a new server, and the old one must run until its last worker has exited. Open
//! connections do not tell who uses a server, because a worker connects only when it needs to.
//!
//! The record is a file in the server's directory, because the agent, the doctor and commands with
//! `--local` all reload Kong.

use std::collections::BTreeSet;
use std::io::Write as _;

use kctl_host::disk;
use kctl_host::durable::read_json;
use kctl_protocol::spec::Failure;
use serde::{Deserialize, Serialize};

use super::{ReleaseServer, replace};
use crate::process::{ProcessId, ProcessTree};

const FILE: &str = "workers.json";

/// The workers that may use a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Clients {
    /// Nothing is known, so every worker may use it.
    #[default]
    Any,
    /// Every worker except these, which are older than the server.
    Except(BTreeSet<ProcessId>),
    /// Only these old workers. Kong forks no more workers with this server.
    Only(BTreeSet<ProcessId>),
    /// Old and new workers, because a rollback could not start a new server; `why` is the error.
    /// Routes may then get each other's configurations, so the agent warns while `master` runs.
    Shared { master: ProcessId, why: String },
}

impl Clients {
    /// The workers that Kong forks from now on.
    pub fn forked_after(tree: &ProcessTree) -> Self {
        Self::Except(tree.workers.iter().map(|worker| worker.id).collect())
    }

    pub fn contains(&self, worker: ProcessId) -> bool {
        match self {
            Self::Any | Self::Shared { .. } => true,
            Self::Except(older) => !older.contains(&worker),
            Self::Only(old) => old.contains(&worker),
        }
    }

    /// Whether one of these workers takes new connections.
    pub fn is_any_serving(&self, tree: &ProcessTree) -> bool {
        tree.serving().any(|worker| self.contains(worker))
    }

    /// Whether one of these workers may still run. While the master forks workers, assume so.
    pub fn may_any_run(&self, tree: &ProcessTree) -> bool {
        !tree.is_settled() || tree.workers.iter().any(|worker| self.contains(worker.id))
    }

    /// Keeps only the old workers. Call it once the serving workers use other servers.
    #[must_use]
    pub fn retire(&self, tree: &ProcessTree) -> Self {
        Self::Only(
            tree.draining()
                .filter(|worker| self.contains(*worker))
                .collect(),
        )
    }
}

impl ReleaseServer {
    pub fn clients(&self) -> Clients {
        read_json(&self.home().join(FILE)).unwrap_or_default()
    }

    /// # Errors
    /// `DISK_FULL`, `PLACING_FAILED`.
    pub fn record_clients(&self, clients: &Clients) -> Result<(), Failure> {
        if self.clients() == *clients {
            return Ok(());
        }
        let path = self.home().join(FILE);
        replace(&path, 0o644, |file| {
            file.write_all(&serde_json::to_vec(clients)?)
        })
        .map_err(|error| disk::io_failure("cannot write", &path, &error))
    }
}
