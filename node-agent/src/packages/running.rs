//! Ties the servers of releases in Go to generations: a server runs while a generation that links its release is in use.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_shared::spec::Failure;

use super::{Packages, blocking};
use crate::servers::{self, Server};

/// The server in `home`, if one of the `used` generations links its release.
fn needed(home: &Path, used: &BTreeSet<PathBuf>) -> Option<Server> {
    let server = Server::at(home)?;
    // The link decides, even while the files are missing.
    let links = |generation: &PathBuf| {
        let link = generation.join("kong/plugins").join(server.plugin.as_str());
        link.read_link().is_ok_and(|to| to.iter().any(|part| *part == *server.digest.hex()))
    };
    used.iter().any(links).then_some(server)
}

impl Packages {
    /// The homes of servers that none of the `used` generations needs.
    pub fn idle_servers(&self, used: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
        Server::homes(&self.root).into_iter().filter(|home| needed(home, used).is_none()).collect()
    }

    /// Stops these servers and deletes their homes.
    ///
    /// # Errors
    /// `PLACING_FAILED`.
    pub async fn remove_idle_servers(&self, used: &BTreeSet<PathBuf>) -> Result<(), Failure> {
        for home in self.idle_servers(used) {
            blocking(move || servers::remove(&home)).await?;
        }
        Ok(())
    }

    /// Starts the keeper of each needed server that has none. A server that stays down shows in Kong's observation.
    pub fn keep_servers(&self, used: &BTreeSet<PathBuf>) {
        for server in Server::homes(&self.root).iter().filter_map(|home| needed(home, used)) {
            match server.keep_running() {
                Ok(true) => {
                    tracing::info!(plugin = %server.plugin, "started the keeper of a plugin server again")
                }
                Ok(false) => {}
                Err(failure) => tracing::debug!(%failure, "cannot start the keeper of a plugin server"),
            }
        }
    }
}
