//! Keeps the servers of releases in Go running while they are needed, and removes the others.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use kctl_shared::digest::Digest;
use kctl_shared::spec::Failure;

use super::{Packages, blocking};
use crate::servers::{self, Server};

/// The stored releases that a generation links, even if their files are missing.
pub fn linked_releases(generation: &Path) -> impl Iterator<Item = Digest> + use<> {
    let links = fs::read_dir(generation.join("kong/plugins")).into_iter().flatten().flatten();
    links.filter_map(|link| link.path().read_link().ok()?.iter().find_map(|part| part.to_str()?.parse().ok()))
}

fn is_needed(home: &Path, needed: &BTreeSet<Digest>) -> bool {
    needed.iter().any(|release| Server::is_home_of(home, release))
}

impl Packages {
    /// The homes of the servers of other releases than the `needed` ones.
    pub fn idle_servers(&self, needed: &BTreeSet<Digest>) -> Vec<PathBuf> {
        Server::homes(&self.root).into_iter().filter(|home| !is_needed(home, needed)).collect()
    }

    /// Stops these servers and deletes their homes.
    ///
    /// # Errors
    /// `PLACING_FAILED`.
    pub async fn remove_idle_servers(&self, needed: &BTreeSet<Digest>) -> Result<(), Failure> {
        for home in self.idle_servers(needed) {
            blocking(move || servers::remove(&home)).await?;
        }
        Ok(())
    }

    /// Starts the keeper of each needed server that has none. A server that stays down shows in Kong's observation.
    pub fn keep_servers(&self, needed: &BTreeSet<Digest>) {
        for server in Server::homes(&self.root)
            .iter()
            .filter(|home| is_needed(home, needed))
            .filter_map(|home| Server::at(home))
        {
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
