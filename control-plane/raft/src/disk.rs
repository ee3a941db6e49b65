//! A reliable sled database: records have checksums, writes reach the disk before they are
//! acknowledged, and every kind of damage is the same error, `STORE_CORRUPT`.
//!
//! `sled::Db::flush` does not fsync: after a power cut, acknowledged writes may be missing or the
//! store may not open. So every durable write is a batch, a flush and an fdatasync of sled's `db`
//! file. The directory is synced once after opening.
//!
//! sled keeps large pages in separate files in `blobs/`, and never syncs them. They are synced
//! before the flush: if `db` names a blob that a power cut has lost, sled drops records or panics.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_net::network::find_fault;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::runtime::{BlockingPoller, TimedOut};
use parking_lot::Mutex;

/// Size of sled's page cache. It can be small, because readers use the copy in memory.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;
/// Time limit for sled to release a store that was closed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// [`put_large`] splits a value into records of this size, to avoid blobs, which are synced one by
/// one. sled keeps up to 16 records in a page, and a page of half a MiB becomes a blob.
const CHUNK_BYTES: usize = 8 * 1024;

/// The port through which log and snapshots are written. Tests can replace it with an unreliable
/// disk.
pub trait Disk: Send + Sync + 'static {
    /// Applies the changes in order; returns once they are on disk.
    fn write(&self, changes: Vec<DiskWrite>) -> io::Result<()>;
    /// All records whose key starts with `prefix`, in key order. Verifies their checksums.
    fn scan(&self, prefix: &[u8]) -> io::Result<Vec<KeyValue>>;
    /// Duration of a write to the log in a simulation, where a task waits for it. `None`: a thread
    /// waits for the real disk.
    fn simulated_latency(&self) -> Option<Duration> {
        None
    }
}

/// Key and value.
pub type KeyValue = (Vec<u8>, Vec<u8>);

#[derive(Clone, Debug)]
pub enum DiskWrite {
    Put(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
}

#[derive(Debug)]
pub struct SledDisk {
    db: sled::Db,
    /// sled's `db` file, opened a second time to sync it.
    file: File,
    path: PathBuf,
    synced_blobs: Mutex<BTreeSet<OsString>>,
    /// Held during a write, so that it does not flush another batch whose blobs are not synced yet.
    writing: Mutex<()>,
    /// Keeps other processes out of the store.
    _lock: File,
}

pub(super) fn corrupt(path: &Path, what: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::STORE_CORRUPT,
        format!("the store in {} is damaged: {what}", path.display()),
    )
    .hint(
        "replace this member with a new one that has a new id and an empty data directory; \
         kctl does not repair a store",
    )
}

/// The fault for a record that cannot be decoded. If a later build wrote the record, `error`
/// already contains a fault that says so. Any other error means damage.
pub(super) fn unreadable(path: &Path, error: &io::Error) -> Fault {
    find_fault(error).unwrap_or_else(|| corrupt(path, error))
}

/// Opens the database. The caller holds our lock, so no other process has it open.
fn open_sled(path: &Path) -> Result<sled::Db, Fault> {
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None);
    let poller = BlockingPoller::every(RELEASE_POLL_INTERVAL).for_at_most(RELEASE_TIMEOUT);
    loop {
        // sled panics on a truncated file.
        let attempt = catch_unwind(AssertUnwindSafe(|| config.open()))
            .map_err(|_panic| corrupt(path, "sled cannot read its file"))?;
        match attempt {
            Ok(db) => return Ok(db),
            // If this process has just closed the store, sled's threads still hold it for a moment.
            Err(error) if is_locked(&error) => {
                poller.pause().map_err(|TimedOut| corrupt(path, error))?;
            }
            Err(error) => return Err(corrupt(path, error)),
        }
    }
}

/// sled has no variant for this error.
fn is_locked(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(cause) if cause.to_string().contains("could not acquire lock"))
}

impl SledDisk {
    /// # Errors
    /// `STORE_IN_USE` if another process has it open, `STORE_CORRUPT` for any damage.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        let to_fault = |e: io::Error| {
            Fault::at_path(Code::STORE_UNREADABLE, path, e).hint("check the data directory")
        };

        std::fs::create_dir_all(path).map_err(to_fault)?;
        let lock = File::create(path.join("lock")).map_err(to_fault)?;
        if lock.try_lock().is_err() {
            return Err(Fault::new(
                Code::STORE_IN_USE,
                format!("{} is open in another process", path.display()),
            )
            .hint("stop the other copy of this member"));
        }

        let db = open_sled(path)?;

        let file = File::options()
            .write(true)
            .open(path.join("db"))
            .map_err(to_fault)?;
        let disk = Self {
            db,
            file,
            path: path.to_owned(),
            synced_blobs: Mutex::default(),
            writing: Mutex::default(),
            _lock: lock,
        };
        disk.sync_blobs().map_err(to_fault)?;
        disk.db.flush().map_err(|e| corrupt(path, e))?;
        disk.file.sync_data().map_err(to_fault)?;
        File::open(path)
            .and_then(|d| d.sync_all())
            .map_err(to_fault)?;
        Ok(disk)
    }

    /// Syncs the blobs that are new since the last call, and their directory.
    fn sync_blobs(&self) -> io::Result<()> {
        let dir = self.path.join("blobs");
        let mut synced = self.synced_blobs.lock();
        let present: BTreeSet<OsString> = match std::fs::read_dir(&dir) {
            Ok(entries) => entries
                .map(|entry| entry.map(|e| e.file_name()))
                .collect::<io::Result<_>>()?,
            // No directory means no such files. If sled needs the directory, sled itself fails.
            Err(gone) if gone.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(other) => return Err(other),
        };
        for name in present.difference(&synced) {
            match File::open(dir.join(name)) {
                Ok(blob) => blob.sync_all()?,
                // sled deletes files that it has copied elsewhere.
                Err(gone) if gone.kind() == io::ErrorKind::NotFound => {}
                Err(other) => return Err(other),
            }
        }
        if *synced != present {
            File::open(&dir)?.sync_all()?;
        }
        *synced = present;
        Ok(())
    }

    /// The first half of a write: hands the changes to sled, and syncs the blobs that it creates.
    /// The end of the batch stays in sled's buffer until the next flush, so a power cut before that
    /// discards the whole batch.
    fn stage(&self, changes: Vec<DiskWrite>) -> io::Result<()> {
        let mut batch = sled::Batch::default();
        for change in changes {
            match change {
                DiskWrite::Delete(key) => batch.remove(key),
                DiskWrite::Put(key, value) => {
                    let record = [&crc(&key, &value).to_be_bytes()[..], &value].concat();
                    batch.insert(key, record);
                }
            }
        }
        self.db.apply_batch(batch).map_err(io::Error::other)?;
        self.sync_blobs()
    }
}

impl Disk for SledDisk {
    fn write(&self, changes: Vec<DiskWrite>) -> io::Result<()> {
        let _writing = self.writing.lock();
        self.stage(changes)?;
        self.db.flush().map_err(io::Error::other)?;
        // A bug that tests plant, to prove that they detect lost writes.
        if Mutant::NoFdatasync.is_planted() {
            return Ok(());
        }
        self.file.sync_data()
    }

    fn scan(&self, prefix: &[u8]) -> io::Result<Vec<KeyValue>> {
        let read_all = AssertUnwindSafe(|| {
            self.db
                .scan_prefix(prefix)
                .map(|record| {
                    let (key, stored) = record.map_err(io::Error::other)?;
                    verify_record(&key, &stored)
                })
                .collect()
        });
        catch_unwind(read_all)
            .unwrap_or_else(|_panic| Err(io::Error::other("sled cannot read its file")))
    }
}

/// Checks and removes the checksum in front of a stored value.
fn verify_record(key: &[u8], stored: &[u8]) -> io::Result<KeyValue> {
    match stored.split_first_chunk() {
        Some((checksum, value)) if u32::from_be_bytes(*checksum) == crc(key, value) => {
            Ok((key.to_vec(), value.to_vec()))
        }
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a record does not match its checksum",
        )),
    }
}

fn crc(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Splits a large value over several keys below `prefix`.
pub(super) fn put_large(prefix: &[u8], value: &[u8]) -> Vec<DiskWrite> {
    value
        .chunks(CHUNK_BYTES)
        .enumerate()
        .map(|(n, chunk)| DiskWrite::Put(chunk_key(prefix, n), chunk.to_vec()))
        .collect()
}

/// Deletes a split value of this length, without reading it.
pub(super) fn delete_large(prefix: &[u8], bytes: usize) -> Vec<DiskWrite> {
    (0..bytes.div_ceil(CHUNK_BYTES))
        .map(|n| DiskWrite::Delete(chunk_key(prefix, n)))
        .collect()
}

fn chunk_key(prefix: &[u8], number: usize) -> Vec<u8> {
    [prefix, &(number as u32).to_be_bytes()].concat()
}

/// Joins a split value.
pub(super) fn join_large(records: Vec<KeyValue>) -> Vec<u8> {
    records.into_iter().flat_map(|(_, chunk)| chunk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blobs_in(store: &Path) -> BTreeSet<OsString> {
        let entries = std::fs::read_dir(store.join("blobs")).unwrap();
        entries.map(|entry| entry.unwrap().file_name()).collect()
    }

    /// Reads a copy of the store in which only `surviving_blobs` reached the disk.
    fn read_after_power_cut(store: &Path, surviving_blobs: &BTreeSet<OsString>) -> Vec<u8> {
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("blobs")).unwrap();
        let mut files = vec![PathBuf::from("conf"), PathBuf::from("db")];
        for blob in blobs_in(store).intersection(surviving_blobs) {
            files.push(Path::new("blobs").join(blob));
        }
        for file in files {
            std::fs::copy(store.join(&file), copy.path().join(&file)).unwrap();
        }
        let reopened = SledDisk::open(copy.path()).unwrap();
        join_large(reopened.scan(b"value/").unwrap())
    }

    #[test]
    fn a_power_cut_during_a_large_write_leaves_all_of_the_value_or_nothing() {
        let store = tempfile::tempdir().unwrap();
        let disk = SledDisk::open(store.path()).unwrap();
        let value = vec![7; 1 << 20];

        let halves = (0..).zip(value.chunks(value.len() / 2));
        let writes = halves.map(|(n, half)| DiskWrite::Put(chunk_key(b"value/", n), half.to_vec()));
        disk.stage(writes.collect()).unwrap();
        let synced_before_flush = disk.synced_blobs.lock().clone();
        assert!(!synced_before_flush.is_empty(), "sled wrote no blob");
        let cut_before_sync = read_after_power_cut(store.path(), &BTreeSet::new());
        assert_eq!(cut_before_sync.len(), 0);

        disk.db.flush().unwrap();
        let cut_after_flush = read_after_power_cut(store.path(), &synced_before_flush);
        assert!(cut_after_flush == value, "the value is incomplete");
    }
}
