//! When kctl may go on from a rocks server that has failed to the next one.
//!
//! The next server may have a stranger's rock under the name of a private one. So kctl only goes on from what looks like a dead
//! mirror: a server without credentials that is down, or that lacks a file which it lists. It never goes on to luarocks.org.

use kctl_shared::fault::Fault;

use super::server::Server;
use crate::download::{Downloader, Failure, Kind};

impl Failure {
    /// The error of a command that must not go on from the `failed` server. `next` is `None` after the last server.
    pub fn stop(&self, http: &Downloader, failed: &Server, next: Option<&Server>) -> Option<Fault> {
        let is_dead_mirror =
            matches!(self.kind, Kind::Down | Kind::Missing) && !failed.has_credentials(http);
        if is_dead_mirror && !next.is_some_and(Server::is_public) {
            return None;
        }

        let mut fault = self.fault.clone();
        if let Some(next) = next {
            let label = &next.label;
            fault.message += &format!(
                "; kctl does not go on to {label}, which may have a stranger's rock of the same name"
            );
            fault.hint += "; to use other servers, name them with --rocks-server";
        }
        Some(fault)
    }
}
