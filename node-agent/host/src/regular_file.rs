//! Opens regular files only: a pipe would block, and a device may act when it is opened.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// Opens `path` for reading if it is a regular file.
pub(crate) fn open_regular(path: &Path, flags: OFlags) -> io::Result<File> {
    // `O_PATH` gives a handle to check without opening the file, so a pipe cannot block here.
    let handle = File::from(rustix::fs::open(
        path,
        flags | OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    reopen_regular(&handle)
}

/// Opens the file of an `O_PATH` handle for reading if it is a regular file.
pub(crate) fn reopen_regular(handle: &File) -> io::Result<File> {
    match handle.metadata()? {
        metadata if metadata.is_file() => File::open(path_of(handle)),
        metadata if metadata.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "not a regular file",
        )),
    }
}

pub fn read_all(mut file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A path that leads to an open file, even if others have renamed it.
pub fn path_of(handle: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}
