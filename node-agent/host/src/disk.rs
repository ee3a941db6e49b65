//! Writes files and directories durably, and readable for Kong's workers whatever the umask is.
//!
//! Labels such as `"store.file"` name a write for the tests that inject faults; see [`durable`].

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::durable;

/// Whether a write has failed for lack of bytes, inodes or quota.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Turns an I/O error into a failure. `what` begins the message, such as "cannot write".
pub fn io_failure(what: &str, path: &Path, error: &io::Error) -> Failure {
    let code = if is_full(error) {
        Code::DISK_FULL
    } else {
        Code::PLACING_FAILED
    };
    Failure::new(code, format!("{what} {}: {error}", path.display()))
}

/// Writes and syncs a new file of mode 0644, and creates the directories above it.
pub fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        durable::make_directories(parent)?;
    }
    durable::write_new("store.file", path, bytes, 0o644)
}

/// Replaces a small file atomically and durably.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    durable::make_directories(parent)?;
    let mut file = tempfile::NamedTempFile::new_in(parent)?;
    file.write_all(bytes)?;
    file.as_file()
        .set_permissions(Permissions::from_mode(0o644))?;
    // There is no result to check: a failed sync ends the process.
    durable::sync(file.as_file());
    file.persist(path).map_err(|e| e.error)?;
    durable::sync_directory(parent)
}

/// Writes and syncs new files of mode 0644, and creates the directories above them.
pub fn write_all_new(files: &[(PathBuf, &[u8])]) -> io::Result<()> {
    files
        .iter()
        .filter_map(|(path, _)| path.parent())
        .try_for_each(durable::make_directories)?;
    durable::write_all_new("store.file", files, 0o644)
}

/// Syncs `path` and the directories below it, but not their files, which were synced when they were
/// written. `extra_dir` is any other directory to sync in the same batch, which saves a wait.
pub fn sync_dirs(path: &Path, extra_dir: Option<&Path>) -> io::Result<()> {
    fn collect_dirs(path: &Path, dirs: &mut Vec<PathBuf>) -> io::Result<()> {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                collect_dirs(&entry.path(), dirs)?;
            }
        }
        dirs.push(path.to_owned());
        Ok(())
    }
    let mut dirs = Vec::new();
    collect_dirs(path, &mut dirs)?;
    dirs.extend(extra_dir.map(Path::to_owned));
    durable::sync_directories(&dirs)
}

/// Syncs all files and directories below `path`, also those that other programs wrote.
pub fn sync_all(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            sync_all(&entry.path())?;
        } else if kind.is_file() {
            durable::sync(&File::open(entry.path())?);
        }
    }
    durable::sync_directory(path)
}

/// Deletes `from` and its parents, as long as they are empty and below `top`.
pub fn prune(from: &Path, top: &Path) {
    for directory in from
        .ancestors()
        .take_while(|d| d.starts_with(top) && *d != top)
    {
        // A directory that is gone already may still have an empty parent.
        if fs::remove_dir(directory).is_err() && directory.exists() {
            return;
        }
    }
}
