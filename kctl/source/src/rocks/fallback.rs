//! Decides whether kctl may skip a rocks server that has failed, and ask the next one.
//!
//! Anyone may have published a rock on the next server under the name of a private one. So kctl
//! skips only what looks like a dead mirror: a server without credentials that is down, or that
//! lacks a file which it lists. It never falls back to luarocks.org.

use kctl_protocol::fault::Fault;

use super::server::RocksServer;
use crate::download::{DownloadFailure, Downloader, FailureKind};

impl DownloadFailure {
    /// Returns an error unless kctl may skip the `failed` server. `next` is `None` after the last
    /// one.
    pub fn forbid_fallback(
        &self,
        http: &Downloader,
        failed: &RocksServer,
        next: Option<&RocksServer>,
    ) -> Option<Fault> {
        let is_dead_mirror = matches!(self.kind, FailureKind::Down | FailureKind::Missing)
            && !failed.has_credentials(http);
        if is_dead_mirror && !next.is_some_and(RocksServer::is_public) {
            return None;
        }

        let mut fault = self.fault.clone();
        if let Some(next) = next {
            let label = &next.label;
            fault.message += &format!(
                "; kctl does not go on to {label}, \
                 which may have a stranger's rock of the same name"
            );
            fault.hint += "; to use other servers, name them with --rocks-server";
        }
        Some(fault)
    }
}
