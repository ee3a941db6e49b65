//! File access for root, in directories where another user can replace files.
//!
//! Kong's package gives its configuration, its prefix and its Lua tree to Kong's user, while kctl
//! runs as root. With a symbolic link, that user could make root read or overwrite any file. So
//! root touches such files only through this module, or with that user's rights (invariant I26 in
//! invariants.md).
//!
//! | The path | How to touch it |
//! |---|---|
//! | comes from Kong's settings | Read it with Kong's [`Rights`] |
//! | is kctl's choice | [`read`] follows another user's link only to a file that this user may read |
//! | is to be changed | A [`GuardedPath`] holds its directory open, and follows such a link only to where this user may write |
//!
//! All of them open regular files only: a pipe would block, and a device may act when it is opened.
//! Modules that touch such files deny `clippy::disallowed_methods`, which lists the plain calls.

mod place;
#[cfg(test)]
mod tests;
pub mod tree;

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use crate::regular_file::{read_all, reopen_regular};
use crate::rights::Rights;
pub use place::{Exposure, GuardedPath};

/// Opens a regular file for reading.
///
/// # Errors
/// As [`GuardedPath::resolve`], [`GuardedPath::open`] and [`GuardedPath::check_readable`].
pub fn open(path: &Path) -> io::Result<File> {
    // Most paths have no link, and so nothing to check. The kernel confirms that in one call.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    match openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        Ok(handle) => reopen_regular(&handle.into()),
        Err(Errno::NOENT) => Err(Errno::NOENT.into()),
        // There is a link, or the kernel lacks `openat2`. Any other error occurs again.
        Err(_) => open_through_links(path),
    }
}

fn open_through_links(path: &Path) -> io::Result<File> {
    let place = GuardedPath::resolve(path)?;
    let file = place.open()?;
    // A user who owns a link on the way chose its target, and so must be allowed to read it.
    for owner in place.link_owners() {
        place.check_readable(&file.metadata()?, &owner)?;
    }
    Ok(file)
}

/// Like [`std::fs::read`], with the checks of [`open`].
///
/// # Errors
/// As [`open`].
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_all(&open(path.as_ref())?)
}

/// Like [`std::fs::read_to_string`], with the checks of [`open`].
///
/// # Errors
/// As [`open`].
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(open(path.as_ref())?)
}

/// Deletes a file, a socket or a link.
///
/// # Errors
/// As [`GuardedPath::to_change`], and those of `unlink`.
pub fn remove_file(path: &Path) -> io::Result<()> {
    GuardedPath::to_change(path)?.remove()
}

/// Finds the first directory on the way to `path`, or `path` itself, that other users can change.
/// `path` need not exist yet. Always `None` unless this process is root.
pub fn find_exposure(path: &Path) -> Option<Exposure> {
    let deepest_existing = path
        .ancestors()
        .find_map(|directory| GuardedPath::inside(directory).ok())?;
    // Opening a `GuardedPath` has examined every directory on the way to it.
    deepest_existing.exposure().cloned()
}

/// A user other than root who owns the file or directory `path`, or a directory on the way to it.
pub fn find_other_owner(path: &Path) -> Option<Rights> {
    let deepest_reachable = path
        .ancestors()
        .find_map(|ancestor| GuardedPath::resolve(ancestor).ok())?;
    deepest_reachable.other_owner().map(Rights::of_owner)
}

pub fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    one.dev() == other.dev() && one.ino() == other.ino()
}
