//! Writes files in durable steps: each is on the disk before the next one starts.
//!
//! For tests, every step has a name, and passes named points ([`fault_point`]). There a test can
//! kill the process, let the step fail, or simulate a power cut. The `faults::record_*` calls tell
//! that simulation which changes a power cut would lose. In a release build, all these calls do
//! nothing.

pub mod faults;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, symlink,
};
use std::path::{Path, PathBuf};

pub use faults::fault_point;
use kctl_net::disk::measure;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, MIN_FREE_BYTES};

use crate::guarded;

/// The usual steps with the points that each of them passes, in order; see also [`RARE_STEPS`].
/// The names are only labels by which a test chooses where to inject a fault.
///
/// A name begins with what the step changes: the agent's state file (`ledger`), plugin files
/// (`store`), a directory of links to them (`gen`), kong.conf (`conf`), or Kong and the agent's
/// record of it (`kong`).
pub const STEPS: &[(&str, &[&str])] = &[
    ("ledger.start", REPLACE),
    ("ledger.spec", REPLACE),
    ("ledger.generation", REPLACE),
    ("ledger.managed", REPLACE),
    ("ledger.proven", REPLACE),
    ("store.file", WRITE),
    ("store.release", RENAME),
    ("store.delete", RENAME),
    ("gen.link", WRITE),
    ("gen.release", RENAME),
    ("gen.delete", RENAME),
    ("conf.backup", REPLACE),
    ("conf.write", REPLACE),
    ("kong.intend", REPLACE),
    ("kong.keep-armed", REPLACE),
    ("kong.prepare", COMMAND),
    ("kong.repoint", &["rendered", "done"]),
    ("kong.sending", REPLACE),
    ("kong.reload", COMMAND),
    ("kong.proven", REPLACE),
];

/// Steps that happen only after a failure, or with a Kong that is restarted.
pub const RARE_STEPS: &[&str] = &[
    "ledger.failed",
    "ledger.waits",
    "ledger.caught-up",
    "ledger.worked",
    "ledger.put-back",
    "ledger.put-back-due",
    "ledger.arranged",
    "ledger.confirmed",
    "kong.awaiting-start",
    "kong.migrating",
    "kong.taken-back",
    "kong.restarting",
    "session.members",
];

/// Points of [`replace`].
const REPLACE: &[&str] = &["before", "written", "synced", "renamed", "done"];
/// Points of [`write_new`] and [`link`].
const WRITE: &[&str] = &["before", "written", "synced"];
/// Points of [`rename`].
const RENAME: &[&str] = &["before", "renamed", "done"];
/// Points around a command of Kong's.
const COMMAND: &[&str] = &["before", "done"];

/// How many threads sync files at the same time.
const SYNC_THREADS: usize = 8;

/// How many files a step holds open. A release may have more than a process's usual limit of 1,024.
const MAX_OPEN_FILES: usize = 128;

/// The exit code after a failed sync: `EX_SOFTWARE` of `sysexits.h`.
pub const EXIT_DISK_STATE_UNKNOWN: i32 = 70;

/// Bytes that must stay free on the disk besides the ones to write.
pub const HEADROOM: u64 = MIN_FREE_BYTES;

/// Syncs a file or directory. If that fails, the process exits: the content of the disk is unknown
/// then, and a second sync may wrongly report success.
pub fn sync(file: &File) {
    if let Err(error) = file.sync_all() {
        tracing::error!(
            %error,
            "{}: exiting, because the content of the disk is unknown", Code::SYNC_FAILED
        );
        std::process::exit(EXIT_DISK_STATE_UNKNOWN);
    }
}

/// Makes the names in a directory durable.
///
/// # Errors
/// When the directory cannot be opened.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    sync_directories(&[directory.to_owned()])
}

/// Creates `path` and its missing parents, with mode 0755 whatever the umask is. Does not sync
/// them.
///
/// # Errors
/// Those of `mkdir`.
pub fn make_directories(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        make_directories(parent)?;
    }
    match fs::create_dir(path) {
        // Another thread or process may have created it since the check above.
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
        Ok(()) => {
            faults::record_creation(path);
            fs::set_permissions(path, fs::Permissions::from_mode(0o755))
        }
    }
}

/// The entries of a directory, by name; none if it cannot be read.
pub fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let mut entries: Vec<_> = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.path())
        .collect();
    entries.sort();
    entries
}

/// Writes and syncs a new file. Its name is durable only after a sync of its directory.
///
/// # Errors
/// Those of `open` and `write`; a partial file may remain.
pub fn write_new(step: &'static str, path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_all_new(step, &[(path.to_owned(), bytes)], mode)
}

/// Like [`write_new`], with the owner and the permissions of `model`.
///
/// # Errors
/// Also those of `chown`.
pub fn write_like(
    step: &'static str,
    path: &Path,
    bytes: &[u8],
    model: &fs::Metadata,
) -> io::Result<()> {
    let file = write_unsynced(step, path, bytes, 0o600)?;
    copy_access(model, &file)?;
    sync(&file);
    faults::record_sync(path);
    fault_point(step, "synced")
}

/// Gives `file` the owner and the permissions of `model`.
pub fn copy_access(model: &fs::Metadata, file: &File) -> io::Result<()> {
    fchown(file, Some(model.uid()), Some(model.gid()))?;
    file.set_permissions(fs::Permissions::from_mode(model.mode() & 0o777))
}

/// Writes a new file without syncing it.
fn write_unsynced(step: &'static str, path: &Path, bytes: &[u8], mode: u32) -> io::Result<File> {
    fault_point(step, "before")?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    faults::record_creation(path);
    file.write_all(bytes)?;
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    faults::record_write(path);
    fault_point(step, "written")?;
    Ok(file)
}

/// Like [`write_new`] for several files, in existing directories. Writes a batch first and then
/// syncs it in parallel, which takes hardly longer than one sync.
///
/// # Errors
/// As [`write_new`].
pub fn write_all_new(step: &'static str, files: &[(PathBuf, &[u8])], mode: u32) -> io::Result<()> {
    for batch in files.chunks(MAX_OPEN_FILES) {
        let handles = batch
            .iter()
            .map(|(path, bytes)| write_unsynced(step, path, bytes, mode));
        sync_together(&handles.collect::<io::Result<Vec<_>>>()?);
    }
    files.iter().try_for_each(|(path, _)| {
        faults::record_sync(path);
        fault_point(step, "synced")
    })
}

/// Like [`sync_directory`] for several directories in parallel.
///
/// # Errors
/// When one of them cannot be opened.
pub fn sync_directories(directories: &[PathBuf]) -> io::Result<()> {
    for batch in directories.chunks(MAX_OPEN_FILES) {
        let handles = batch.iter().map(File::open);
        sync_together(&handles.collect::<io::Result<Vec<_>>>()?);
    }
    directories
        .iter()
        .for_each(|directory| faults::record_directory_sync(directory));
    Ok(())
}

/// Syncs files in parallel. Syncs that wait at the same time share one write of the file system's
/// journal.
fn sync_together(files: &[File]) {
    // A single file is not worth a thread.
    if let [file] = files {
        return sync(file);
    }
    // `chunks` panics on 0, which an empty list would give.
    let files_per_thread = files.len().div_ceil(SYNC_THREADS).max(1);
    std::thread::scope(|threads| {
        for part in files.chunks(files_per_thread) {
            threads.spawn(|| part.iter().for_each(sync));
        }
    });
}

/// Makes a new symbolic link. It has no content to sync, and is durable after a sync of its
/// directory.
///
/// # Errors
/// Those of `symlink`.
pub fn link(step: &'static str, target: &Path, path: &Path) -> io::Result<()> {
    fault_point(step, "before")?;
    symlink(target, path)?;
    faults::record_creation(path);
    // Pass the same points as the write of a file, so that tests can treat both alike.
    fault_point(step, "written")?;
    fault_point(step, "synced")
}

/// Renames `from` to `to`, replacing what is there, and syncs both directories.
///
/// # Errors
/// Those of `rename`.
pub fn rename(step: &'static str, from: &Path, to: &Path) -> io::Result<()> {
    fault_point(step, "before")?;
    rename_unsynced(from, to)?;
    fault_point(step, "renamed")?;
    let root = Path::new("/");
    let target_dir = to.parent().unwrap_or(root);
    let source_dir = from.parent().unwrap_or(root);
    let mut directories = vec![target_dir.to_owned()];
    if source_dir != target_dir {
        directories.push(source_dir.to_owned());
    }
    sync_directories(&directories)?;
    fault_point(step, "done")
}

/// Renames without a sync.
pub fn rename_unsynced(from: &Path, to: &Path) -> io::Result<()> {
    let former = faults::read_before_replacing(to);
    fs::rename(from, to)?;
    faults::record_rename(from, to, former);
    Ok(())
}

/// New content for one of the agent's own files, which only the agent can read.
#[derive(Clone, Copy, Debug)]
pub struct Replacement<'a> {
    pub step: &'static str,
    pub path: &'a Path,
    pub bytes: &'a [u8],
}

/// Replaces a file atomically.
///
/// # Errors
/// As [`replace_all`].
pub fn replace(step: &'static str, path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_all(&[Replacement { step, path, bytes }])
}

/// Replaces each file atomically, in any order. Syncs them in parallel, so it takes hardly longer
/// than for one.
///
/// # Errors
/// Those of `open`, `write` and `rename`. Each file then has its old or its new content.
pub fn replace_all(files: &[Replacement<'_>]) -> io::Result<()> {
    let temporaries: Vec<PathBuf> = files.iter().map(|f| f.path.with_extension("new")).collect();
    let mut directories: Vec<PathBuf> = Vec::new();
    let mut handles = Vec::with_capacity(files.len());
    for (file, temporary) in files.iter().zip(&temporaries) {
        let directory = file.path.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(directory)?;
        if !directories.iter().any(|d| d == directory) {
            directories.push(directory.to_owned());
        }
        // Delete a leftover of an earlier run, whose mode may be wrong.
        let _ = fs::remove_file(temporary);
        handles.push(write_unsynced(file.step, temporary, file.bytes, 0o600)?);
    }

    // Sync before renaming, so that a power cut cannot leave a partial file under the final name.
    sync_together(&handles);
    for (file, temporary) in files.iter().zip(&temporaries) {
        faults::record_sync(temporary);
        fault_point(file.step, "synced")?;
    }

    for (file, temporary) in files.iter().zip(&temporaries) {
        rename_unsynced(temporary, file.path)?;
        fault_point(file.step, "renamed")?;
    }
    sync_directories(&directories)?;
    files
        .iter()
        .try_for_each(|file| fault_point(file.step, "done"))
}

/// Checks that each directory has room for `bytes` plus [`HEADROOM`].
///
/// # Errors
/// `DISK_FULL` when one of the directories has no room for `bytes` and some more.
pub fn ensure_room(directories: &[&Path], bytes: u64) -> Result<(), Failure> {
    ensure_free(directories, HEADROOM.saturating_add(bytes))
}

/// Checks that each directory has `bytes` free. Unlike [`ensure_room`], it adds no headroom.
///
/// # Errors
/// `DISK_FULL` when one of the directories has no room for `bytes`.
pub fn ensure_free(directories: &[&Path], bytes: u64) -> Result<(), Failure> {
    for directory in directories {
        // If the free space is unknown, assume that there is enough. The write fails otherwise.
        let Ok(stat) = rustix::fs::statvfs(*directory) else {
            continue;
        };
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        if free < bytes {
            let message = format!(
                "{} has only {free} bytes free, so nothing was changed; free some space",
                directory.display()
            );
            return Err(Failure::new(Code::DISK_FULL, message));
        }
    }
    Ok(())
}

/// `DISK_LOW` or `DISK_FULL`, if the directory is running out of space.
pub fn find_shortage(directory: &Path) -> Option<Failure> {
    measure(directory)?.find_shortage()
}

/// Replaces a file of the agent's state with `content` as JSON. `step` is as in [`replace`].
///
/// # Errors
/// `STATE_NOT_WRITTEN`.
pub fn write_json(
    step: &'static str,
    path: &Path,
    content: &impl serde::Serialize,
) -> Result<(), Failure> {
    let json = serde_json::to_vec(content).unwrap_or_default();
    replace(step, path, &json)
        .map_err(|error| Failure::at_path(Code::STATE_NOT_WRITTEN, path, error))
}

/// `None` if the file is missing or damaged.
pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&guarded::read(path).ok()?).ok()
}
