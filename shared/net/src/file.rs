//! Reads a user's files up to a limit, and replaces files atomically and durably: write a temporary
//! file, sync it, rename it, sync the directory.
//!
//! The agent's module `durable` has its own copy of these steps, because tests interrupt them.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kctl_protocol::encoding;
use tempfile::NamedTempFile;

const MIB: u64 = 1 << 20;
/// The limit for settings, tokens, keys and certificates. A bundle of all public authorities has
/// less than a tenth of it.
pub const MAX_SETTINGS_BYTES: u64 = 4 * MIB;

/// Reads a file, a pipe or a device of at most `limit` bytes. A larger file is not read at all.
///
/// # Errors
/// Those of the file system, and [`io::ErrorKind::FileTooLarge`].
pub fn read(path: impl AsRef<Path>, limit: u64) -> io::Result<Vec<u8>> {
    read_open(&File::open(path)?, limit)
}

/// As [`read`], for a file that is open.
pub fn read_open(file: &File, limit: u64) -> io::Result<Vec<u8>> {
    check_size(file.metadata()?.len(), limit)?;
    read_stream(file, limit)
}

/// As [`read`], for input of unknown size. It stops at the first byte past the limit.
pub fn read_stream(stream: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(limit + 1).read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64, limit)?;
    Ok(bytes)
}

/// As [`read`], for a text of at most [`MAX_SETTINGS_BYTES`].
pub fn read_settings(path: impl AsRef<Path>) -> io::Result<String> {
    read(path, MAX_SETTINGS_BYTES).and_then(decode)
}

/// [`encoding::decode`] with the error type of [`read`].
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    encoding::decode(&bytes)
        .map(String::from)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn check_size(size: u64, limit: u64) -> io::Result<()> {
    if size <= limit {
        return Ok(());
    }
    let message = format!("the file is larger than {} MiB", limit / MIB);
    Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
}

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
