//! How a rocks server fails, and when kctl may go on to the next one.
//!
//! The next server may have a stranger's rock under the name of a private one. So kctl only goes on from what looks like a dead
//! mirror: a server without credentials that is down, or that lacks a file which it lists. It never goes on to luarocks.org.

use kctl_shared::fault::Fault;

use super::server::Server;
use crate::download::Downloader;

/// Why a server gave no file.
#[derive(Clone, Debug)]
pub struct Failure {
    pub kind: Kind,
    pub fault: Fault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The server says that it does not have the file.
    Missing,
    /// A 403 or a web page. Object stores and web applications also answer so for a file that does not exist.
    Unclear,
    /// No answer, or a 5xx.
    Down,
    /// Any other answer without the file.
    Refused,
}

impl Kind {
    pub fn of(self, fault: Fault) -> Failure {
        Failure { kind: self, fault }
    }
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        failure.fault
    }
}

impl Failure {
    /// The error of a command that must not go on from the `failed` server. `next` is `None` after the last server.
    pub fn stop(&self, http: &Downloader, failed: &Server, next: Option<&Server>) -> Option<Fault> {
        let is_dead_mirror = matches!(self.kind, Kind::Down | Kind::Missing) && !failed.has_credentials(http);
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
