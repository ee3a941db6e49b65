//! Replaces files atomically and durably: write a temporary file, sync it, rename it, sync the
//! directory.
//!
//! The agent's module `durable` has its own copy of these steps, because tests interrupt them.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tempfile::NamedTempFile;

/// Replaces `path` by a file that `fill` writes. It is created with `mode`, less the umask.
///
/// # Errors
/// Those of the file system; the former file is still there then.
pub fn replace(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut part = create_temp_beside(path, mode)?;
    fill(part.as_file_mut())?;
    commit(part, path)
}

/// A temporary file in the directory of `path`. Its name ends with `.part`.
pub fn create_temp_beside(path: &Path, mode: u32) -> io::Result<NamedTempFile> {
    tempfile::Builder::new()
        .suffix(".part")
        .permissions(Permissions::from_mode(mode))
        .tempfile_in(directory(path))
}

/// Syncs a file of [`create_temp_beside`], renames it to `path` and syncs the directory.
pub fn commit(part: NamedTempFile, path: &Path) -> io::Result<()> {
    part.as_file().sync_all()?;
    part.persist(path)?;
    File::open(directory(path))?.sync_all()
}

/// Like [`Path::parent`], but returns `.` for a bare name such as `data`.
pub fn directory(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}
