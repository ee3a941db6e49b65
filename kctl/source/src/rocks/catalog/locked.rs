//! Fetches the rocks that a lock file lists with their exact versions, digests and servers.

use kctl_package::limits::MAX_COMPRESSED;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::{LockedRock, LockedSource, Requirement, RockFile, RockVersion, split_name};

use super::{Rock, RockCatalog};
use crate::download::DownloadFailure;
use crate::host::SourceHost;
use crate::rocks::lock_file::RockLockFile;
use crate::rocks::server::RocksServer;
use crate::rocks::servers::Offer;

impl RockCatalog {
    pub(super) fn find_in_lock(&self, full_name: &str) -> Option<(&RockLockFile, &LockedRock)> {
        let file = self.lock.as_ref()?;
        let (_namespace, name) = split_name(full_name);
        Some((file, file.lock.rock(name)?))
    }

    /// Downloads a rock that the lock lists. `label` is the lock's name in messages.
    ///
    /// The digest identifies a locked rock, so any server may supply it after any failure of
    /// another.
    pub(super) async fn fetch_locked(
        &mut self,
        name: &str,
        locked: &LockedRock,
        label: &str,
    ) -> Result<Rock, Fault> {
        let servers = self.list_servers_for_locked(name, locked);
        // The lock may know two files: the server's, and the source rock that kctl made of it. Try
        // each file on each server.
        let files: Vec<RockFile> = locked.files().map(|(file, _)| file).collect();
        let mut attempts = FailedAttempts::default();
        for file in &files {
            for server in &servers {
                if let Some(rock) = self.try_server(name, file, server, &mut attempts).await? {
                    attempts.warn(self.servers.host, file, label);
                    return Ok(rock);
                }
            }
        }
        Err(attempts.into_error(label))
    }

    /// Downloads and stores one file. Returns `None` after a failure that another server may make
    /// up for, and records that failure in `attempts`.
    async fn try_server(
        &mut self,
        name: &str,
        file: &RockFile,
        server: &RocksServer,
        attempts: &mut FailedAttempts,
    ) -> Result<Option<Rock>, Fault> {
        let http = self.servers.http.verified(true);
        let download = server
            .fetch_file(&http, &file.to_string(), MAX_COMPRESSED)
            .await;
        let bytes = match download {
            Ok(bytes) => bytes,
            Err(failure) => {
                attempts.downloads.push(failure);
                return Ok(None);
            }
        };

        let offer = Offer {
            server: server.clone(),
            file: file.clone(),
        };
        match self.add(name, offer, &bytes) {
            Ok(rock) => Ok(Some(rock)),
            Err(fault) if fault.code == Code::SHA256_MISMATCH => {
                attempts.first_wrong_digest.get_or_insert(fault);
                Ok(None)
            }
            Err(fault) => Err(fault),
        }
    }

    /// Lists all servers, each pointed at the rock's namespace. The lock's server comes first.
    fn list_servers_for_locked(&self, name: &str, locked: &LockedRock) -> Vec<RocksServer> {
        let (requested_namespace, _) = split_name(name);
        let namespace = requested_namespace.or(locked.namespace.as_deref());
        let (mut servers, other_servers): (Vec<_>, Vec<_>) = self
            .servers
            .all()
            .map(|server| server.with_namespace(namespace))
            .partition(|server| server.label == locked.server);
        servers.extend(other_servers);
        servers
    }

    /// The server that later upgrades will use. It stays the lock's server if the command still
    /// uses that, or if the `supplier` is only a bundle, an archive of rocks for offline use.
    pub(super) fn choose_server_to_record(
        &self,
        supplier: &RocksServer,
        locked: &LockedRock,
    ) -> String {
        let uses_locked_server = self.servers.all().any(|named| named.label == locked.server);
        if supplier.is_bundle() || uses_locked_server {
            locked.server.clone()
        } else {
            supplier.label.clone()
        }
    }
}

/// What went wrong so far in the search for a locked rock.
#[derive(Default)]
struct FailedAttempts {
    downloads: Vec<DownloadFailure>,
    first_wrong_digest: Option<Fault>,
}

impl FailedAttempts {
    /// Warns of the failures, after a later attempt has supplied `file`.
    fn warn(&self, host: &dyn SourceHost, file: &RockFile, lock_label: &str) {
        for failure in &self.downloads {
            host.report_skipped(&failure.fault.message);
        }
        if self.first_wrong_digest.is_some() {
            host.report_skipped(&format!("a {file} that differs from {lock_label}"));
        }
    }

    /// The error if no server has supplied the rock. A wrong digest outranks a failed download.
    fn into_error(self, lock_label: &str) -> Fault {
        if let Some(fault) = self.first_wrong_digest {
            return fault;
        }
        match self.downloads.into_iter().next() {
            Some(DownloadFailure { fault, .. }) => Fault {
                message: format!("{}; {lock_label} names this file", fault.message),
                ..fault
            },
            None => Fault::new(Code::ROCK_NOT_FOUND, "no server has the rock"),
        }
    }
}

/// The only version of the rock that the lock allows. `None` if the lock lacks the rock.
pub(super) fn find_locked_version(
    file: &RockLockFile,
    wanted: &Requirement,
) -> Option<RockVersion> {
    let locked = file.lock.rock(&wanted.name)?;
    // An entry without a namespace matches any `USER/NAME`. The check of the digest still rejects
    // the rock of another user.
    let is_same_rock = locked.namespace.is_none() || wanted.matches_name(&locked.full_name());
    is_same_rock.then(|| locked.version.clone())
}

/// The digest that the lock has for this file, else that of the server's own file.
pub(super) fn find_locked_digest(locked: &LockedRock, file: &RockFile) -> Digest {
    locked
        .files()
        .find(|(locked_file, _)| locked_file == file)
        .map_or(locked.sha256, |(_, digest)| digest)
}

/// Compares the sources that kctl has fetched for a rockspec with the lock.
pub(super) fn ensure_source_matches_lock(
    file: &RockLockFile,
    source: &LockedSource,
    locked_source: &LockedSource,
) -> Result<(), Fault> {
    if let Some(commit) = &source.commit
        && let Some(expected) = &locked_source.commit
    {
        file.check(&format!("the commit of {}", source.url), commit, expected)?;
    }
    let what = format!("the digest of {}", source.url);
    file.check(&what, &source.sha256, &locked_source.sha256)
}
