//! Moves trees of Lua files between root and another user, such as the one that runs LuaRocks.
//!
//! Both directions skip links and everything that is not world-readable, so the other user cannot
//! get at a private file through them.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::GuardedPath;
use crate::durable::{make_directories, sync_directory, write_new};
use crate::regular_file::read_all;
use crate::rights::Rights;

/// Limits the recursion in a tree that another user controls. A release's paths have at most 255
/// bytes, and so 128 levels; the rest is for the directories above the release.
const MAX_DEPTH: usize = 140;

/// Copies a directory durably to `to`, which other users cannot change.
pub fn copy(from: &GuardedPath, to: &Path) -> io::Result<()> {
    make_directories(to)?;
    for entry in public_entries(from)? {
        let target = to.join(entry.name());
        let kind = entry.metadata()?.file_type();
        if kind.is_dir() {
            copy(&entry, &target)?;
        } else if kind.is_file() {
            let file = entry.open()?;
            // Check the open file again, because its owner may have replaced it since the listing.
            let mode = file.metadata()?.mode();
            if mode & libc::S_IROTH != 0 {
                // The mask drops set-user-ID and others' write access. The string names this write
                // for tests that inject faults.
                write_new("store.file", &target, &read_all(&file)?, mode & 0o755)?;
            }
        }
    }
    sync_directory(to)
}

/// If `top` belongs to `owner`, gives that user the directories that root has made below it. This
/// grants nothing new: the user could already replace them.
pub fn hand_back(top: &GuardedPath, owner: &Rights) -> io::Result<()> {
    if top.metadata()?.uid() != owner.user {
        return Ok(());
    }
    for entry in public_entries(top)? {
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            if metadata.uid() == 0 {
                entry.give_to(owner)?;
            }
            hand_back(&entry, owner)?;
        }
    }
    Ok(())
}

/// The world-readable entries of a directory.
fn public_entries(directory: &GuardedPath) -> io::Result<Vec<GuardedPath>> {
    if directory.real_path().iter().count() > MAX_DEPTH {
        return Err(io::Error::other("the tree is too deep"));
    }
    let mut entries = directory.entries()?;
    entries.retain(|entry| {
        entry
            .metadata()
            .is_ok_and(|metadata| metadata.mode() & libc::S_IROTH != 0)
    });
    Ok(entries)
}
