//! Reads the lock of a command before its downloads, and builds the new one after them.
//!
//! The lock file lists exact rocks with their digests and servers. Its `requested` rocks are those
//! that the command named; the others are their dependencies.

use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_rocks::Lock;

use super::FetchedSources;
use crate::rocks::{self, RockLockFile, RocksServer};
use crate::{PluginChoice, SourceReference};

impl FetchedSources {
    /// Reads the file of `--lock`, if it exists. A command normally takes the versions in it. An
    /// upgrade (`renews_lock`) keeps only its servers, and chooses new versions from them.
    pub(super) fn use_existing_lock(
        &mut self,
        references: &[(SourceReference, Vec<PluginChoice>)],
    ) -> Result<(), Fault> {
        let Some(file) = read_lock_file(self.lock_path.as_deref())? else {
            return Ok(());
        };
        self.note_provided_rocks(&file.lock);
        if !self.options.renews_lock {
            return self.follow_lock(file);
        }
        ensure_command_covers_lock(references, &file)?;
        // Remember which server each rock came from. The cluster's records may not say that.
        let locked_origins = file.lock.rocks.iter().map(rocks::origin);
        self.origins.unrecorded.extend(locked_origins);
        Ok(())
    }

    /// Copies the rocks of an earlier `--provided`, which the nodes have already, to the new lock.
    pub(super) fn note_provided_rocks(&mut self, lock: &Lock) {
        self.new_lock.provided.extend(lock.provided.iter().cloned());
    }

    /// Lets the lock decide the version of every rock.
    fn follow_lock(&mut self, file: RockLockFile) -> Result<(), Fault> {
        let locked_rocks = &file.lock.rocks;
        // Unless the user chose servers, use those that the lock was made with.
        if !self.catalog.servers.is_chosen_by_user() && !locked_rocks.is_empty() {
            let current_dir = Path::new("");
            let servers = locked_rocks
                .iter()
                .map(|rock| RocksServer::parse(&rock.server, current_dir))
                .collect::<Result<Vec<_>, Fault>>()?;
            self.catalog.servers.replace(servers);
        }
        self.catalog.lock = Some(file);
        // Without a path, the command writes no new lock at its end.
        self.lock_path = None;
        Ok(())
    }

    /// Builds the new lock from the fetched rocks.
    pub fn lock(&self) -> Lock {
        let mut lock = self.new_lock.clone();
        lock.rocks = self.rocks.iter().map(|rock| rock.entry.clone()).collect();
        lock.rocks.sort_by(|a, b| a.name.cmp(&b.name));
        // A named library is not fetched if the nodes have it, and the lock then leaves it out.
        lock.requested
            .retain(|name| self.rocks.iter().any(|rock| rock.entry.name == *name));
        lock
    }
}

/// Reads the file of `--lock`. Returns `None` without that option, or if the file is yet to be
/// written.
fn read_lock_file(path: Option<&Path>) -> Result<Option<RockLockFile>, Fault> {
    let Some(path) = path.filter(|path| path.exists()) else {
        return Ok(None);
    };
    let label = format!("the lock {}", path.display());
    let bytes = kctl_net::file::read(path, kctl_net::file::MAX_SETTINGS_BYTES);
    let lock = parse_lock(&label, bytes.map_err(|e| e.to_string()))?;
    Ok(Some(RockLockFile {
        label,
        lock,
        is_bundled: false,
    }))
}

/// `bytes` is the result of reading the lock, so that a failed read gets the same error.
pub(super) fn parse_lock(label: &str, bytes: Result<Vec<u8>, String>) -> Result<Lock, Fault> {
    bytes
        .and_then(|bytes| kctl_net::file::decode(bytes).map_err(|e| e.to_string()))
        .and_then(|text| Lock::parse(&text))
        .map_err(|why| {
            Fault::new(
                Code::LOCK_MISMATCH,
                format!("{label} cannot be read: {why}"),
            )
            .hint("restore it, or name a file that does not exist yet")
        })
}

/// Fails unless the lock lists this URL with this digest.
pub(super) fn ensure_download_matches_lock(
    file: &RockLockFile,
    url: &str,
    sha256: Digest,
) -> Result<(), Fault> {
    let downloads = &file.lock.downloads;
    let Some(locked) = downloads.iter().find(|download| download.url == url) else {
        return Err(file.mismatch_error(&format!("it does not have {url}")));
    };
    file.check(&format!("the digest of {url}"), &sha256, &locked.sha256)
}

/// Fails unless the command names every rock that the lock was made for. The new lock would lose
/// the others.
fn ensure_command_covers_lock(
    references: &[(SourceReference, Vec<PluginChoice>)],
    file: &RockLockFile,
) -> Result<(), Fault> {
    for name in &file.lock.requested {
        let is_named = references.iter().any(
            |(reference, _)| matches!(reference, SourceReference::Rock(rock) if rock.name == *name),
        );
        if !is_named {
            return Err(file.mismatch_error(&format!("its command also named {name}")));
        }
    }
    Ok(())
}
