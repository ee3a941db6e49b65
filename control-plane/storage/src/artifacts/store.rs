//! The local files of the artifact store: one directory, with each file named by its digest.
//!
//! A release is `<digest>.tar`, and encrypted plugin configurations are `<digest>.sealed`. Files
//! are written atomically, and only after their content was checked against the digest.
//!
//! A [sweep](super::sweep) marks the releases that seem unneeded, and deletes them after it has
//! asked the leader. Storing a release meanwhile removes its mark, so that its file stays.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kctl_net::blob::{Blob, Spool};
use kctl_package::Package;
use kctl_package::limits::MAX_ARTIFACT;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::spawn_blocking;
use kctl_protocol::saved_entities::MAX_ENCODED_BYTES;
use kctl_raft::Consensus;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::{Artifacts, sealed};

const RELEASE_EXTENSION: &str = "tar";
const SEALED_EXTENSION: &str = "sealed";
const EXTENSIONS: [&str; 2] = [RELEASE_EXTENSION, SEALED_EXTENSION];
/// Limits the size of a sealed file, because it is checked in memory.
const MAX_SEALED_BYTES: u64 = 2 * MAX_ENCODED_BYTES as u64;

fn name_with_extension(digest: &Digest, extension: &str) -> String {
    format!("{}.{extension}", digest.hex())
}

pub(super) fn is_sealed(blob: &Blob) -> bool {
    let mut head = Vec::new();
    blob.reader()
        .take(sealed::HEADER_LEN as u64)
        .read_to_end(&mut head)
        .is_ok()
        && sealed::is_sealed(&head)
}

/// Name of the file with these bytes, in the store and in a backup.
pub(crate) fn file_name(digest: &Digest, blob: &Blob) -> String {
    let extension = if is_sealed(blob) {
        SEALED_EXTENSION
    } else {
        RELEASE_EXTENSION
    };
    name_with_extension(digest, extension)
}

#[derive(Debug)]
pub(super) struct FileStore {
    dir: PathBuf,
    /// The releases that the present sweep may delete; see [`super::sweep`].
    marked: Mutex<BTreeSet<Digest>>,
}

fn store_error(e: &io::Error) -> Fault {
    Fault::new(
        Code::ARTIFACT_STORE,
        format!("cannot use the artifact store: {e}"),
    )
    .hint("check the member's disk: kctl status")
}

impl FileStore {
    pub(super) fn open(dir: &Path) -> Result<Self, Fault> {
        fs::create_dir_all(dir).map_err(|e| store_error(&e))?;
        // Partial files of a crash were never acknowledged.
        for entry in fs::read_dir(dir).map_err(|e| store_error(&e))?.flatten() {
            if entry.path().extension().is_some_and(|e| e == "part") {
                fs::remove_file(entry.path()).map_err(|e| store_error(&e))?;
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            marked: Mutex::default(),
        })
    }

    fn path(&self, digest: &Digest, extension: &str) -> PathBuf {
        self.dir.join(name_with_extension(digest, extension))
    }

    pub(super) fn has(&self, digest: &Digest) -> bool {
        EXTENSIONS
            .iter()
            .any(|extension| self.path(digest, extension).exists())
    }

    /// The artifacts that the state names and this store lacks.
    pub(super) fn list_missing(&self, consensus: &Consensus) -> BTreeSet<Digest> {
        // Release the state before checking files.
        let mut referenced = consensus.with_state(|state| state.artifacts());
        referenced.retain(|digest| !self.has(digest));
        referenced
    }

    pub(super) fn mark(&self, releases: BTreeSet<Digest>) {
        *self.marked.lock() = releases;
    }

    fn delete_marked(&self, releases: &BTreeSet<Digest>) -> io::Result<()> {
        for digest in releases {
            // Hold the lock until the file is gone. Otherwise `write` could see the file, skip
            // writing it, and then lose it.
            let mut marked = self.marked.lock();
            if marked.remove(digest) {
                fs::remove_file(self.path(digest, RELEASE_EXTENSION))?;
                tracing::info!(%digest, "deleted the files of a release");
            }
        }
        Ok(())
    }

    /// The digests of the files with this extension.
    fn list(&self, extension: &str) -> io::Result<BTreeSet<Digest>> {
        let paths = fs::read_dir(&self.dir)?.flatten().map(|entry| entry.path());
        Ok(paths
            .filter(|path| path.extension().is_some_and(|found| found == extension))
            .filter_map(|path| path.file_stem()?.to_str()?.parse().ok())
            .collect())
    }

    fn write(&self, digest: &Digest, blob: &Blob) -> io::Result<()> {
        // The file is needed again, so a running sweep must not delete it.
        self.marked.lock().remove(digest);
        if self.has(digest) {
            return Ok(());
        }
        let path = self.dir.join(file_name(digest, blob));
        kctl_net::file::replace(&path, 0o600, |file| {
            io::copy(&mut blob.reader(), file).map(drop)
        })
    }

    fn read(&self, digest: &Digest) -> io::Result<Blob> {
        let file = match File::open(self.path(digest, RELEASE_EXTENSION)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                File::open(self.path(digest, SEALED_EXTENSION))?
            }
            result => result?,
        };
        Blob::from_file(file)
    }

    fn delete_unreferenced_sealed(
        &self,
        referenced: &BTreeSet<Digest>,
        min_age: Duration,
    ) -> io::Result<()> {
        for digest in self.list(SEALED_EXTENSION)?.difference(referenced) {
            let path = self.path(digest, SEALED_EXTENSION);
            let age = path.metadata()?.modified()?.elapsed().unwrap_or_default();
            if age > min_age {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Checks that the bytes are the canonical artifact of `digest`, or sealed bytes with that digest.
///
/// # Errors
/// `DIGEST_MISMATCH`, `RESOURCE_EXHAUSTED`, and those of an invalid package.
pub(crate) fn verify_digest(digest: &Digest, blob: &Blob) -> Result<(), Fault> {
    if is_sealed(blob) {
        verify_sealed_digest(digest, blob)
    } else {
        verify_release_digest(digest, blob)
    }
}

/// The digest of a sealed file is the hash of its bytes.
fn verify_sealed_digest(digest: &Digest, blob: &Blob) -> Result<(), Fault> {
    if blob.size() > MAX_SEALED_BYTES {
        let message = format!(
            "kctl would store {} bytes of configurations; the limit is {MAX_SEALED_BYTES}",
            blob.size()
        );
        return Err(Fault::new(Code::RESOURCE_EXHAUSTED, message).hint("use smaller values"));
    }
    let bytes = blob.to_bytes().map_err(|e| store_error(&e))?;
    if Digest::of(&bytes) == *digest {
        return Ok(());
    }
    let message = format!("the sealed bytes do not match the digest {digest}");
    Err(Fault::new(Code::DIGEST_MISMATCH, message).hint("send it again"))
}

/// The digest of a release covers the list of its files, so the archive must be parsed.
fn verify_release_digest(digest: &Digest, blob: &Blob) -> Result<(), Fault> {
    let package = Package::outline(blob.reader())?;
    if &package.digest() == digest {
        return Ok(());
    }
    Err(Fault::new(
        Code::DIGEST_MISMATCH,
        format!(
            "the bytes have the digest {}, not {digest}",
            package.digest()
        ),
    )
    .hint("send it again"))
}

/// Parses and checks a release's artifact on another thread. The result lacks the content of
/// executables, to save memory.
pub async fn outline(blob: Blob) -> Result<Package, Fault> {
    let read = spawn_blocking(move || Package::outline(blob.reader())).await;
    read.unwrap_or_else(|e| Err(Fault::new(Code::INTERNAL, e.to_string())))
}

impl Artifacts {
    /// Stores the artifact durably on this member, after checking that the bytes match `digest`.
    ///
    /// # Errors
    /// `DIGEST_MISMATCH` and the package's codes, `ARTIFACT_STORE`.
    pub async fn put(&self, &digest: &Digest, blob: Blob) -> Result<(), Fault> {
        self.run_blocking(move |store| {
            verify_digest(&digest, &blob)?;
            store.write(&digest, &blob).map_err(|e| store_error(&e))
        })
        .await
    }

    /// A buffer for an artifact that is being received.
    pub fn spool(&self) -> Spool {
        Spool::new(&self.store.dir, MAX_ARTIFACT)
    }

    /// Reads a whole sealed file into memory.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_sealed(&self, digest: &Digest) -> Result<Bytes, Fault> {
        let blob = self.get(digest).await?;
        self.run_blocking(move |_| blob.to_bytes().map_err(|e| store_error(&e)))
            .await
    }

    /// # Errors
    /// `ARTIFACT_NOT_FOUND`, `ARTIFACT_STORE`.
    pub async fn get(&self, &digest: &Digest) -> Result<Blob, Fault> {
        self.run_blocking(move |store| match store.read(&digest) {
            Ok(blob) => Ok(blob),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Err(Fault::new(
                Code::ARTIFACT_NOT_FOUND,
                format!("this member does not have {digest}"),
            )),
            Err(e) => Err(store_error(&e)),
        })
        .await
    }

    /// Deletes sealed files that are not in `referenced` and are older than `min_age`.
    pub(super) async fn delete_unreferenced_sealed(
        &self,
        referenced: BTreeSet<Digest>,
        min_age: Duration,
    ) -> Result<(), Fault> {
        self.run_blocking(move |store| {
            store
                .delete_unreferenced_sealed(&referenced, min_age)
                .map_err(|e| store_error(&e))
        })
        .await
    }

    pub(super) async fn list_releases(&self) -> Result<BTreeSet<Digest>, Fault> {
        self.run_blocking(|store| store.list(RELEASE_EXTENSION).map_err(|e| store_error(&e)))
            .await
    }

    /// Deletes those of `releases` that are still marked. `sweep_lock` allows one sweep at a time.
    /// It is held until the work is done, even if the caller is cancelled.
    pub(super) async fn delete_marked(
        &self,
        releases: BTreeSet<Digest>,
        sweep_lock: OwnedMutexGuard<()>,
    ) -> Result<(), Fault> {
        self.run_blocking(move |store| {
            let _sweep_lock = sweep_lock;
            store.delete_marked(&releases).map_err(|e| store_error(&e))
        })
        .await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&FileStore) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let store = self.store.clone();
        let result = spawn_blocking(move || work(&store)).await;
        result.unwrap_or_else(|e| Err(Fault::new(Code::INTERNAL, e.to_string())))
    }
}
