//! Carries trees of Lua files between root and another user. Both directions leave out links, and whatever is closed to other users.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{Place, read_all};
use crate::durable::{make_directories, sync_directory, write_new};
use crate::rights::Rights;

/// No release is deeper, because its paths have at most 255 bytes.
const MAX_DEPTH: usize = 140;

/// Copies a directory durably to `to`, which other users cannot change.
pub fn copy(from: &Place, to: &Path) -> io::Result<()> {
    make_directories(to)?;
    for entry in public_entries(from)? {
        let target = to.join(entry.name());
        let kind = entry.metadata()?.file_type();
        if kind.is_dir() {
            copy(&entry, &target)?;
        } else if kind.is_file() {
            let file = entry.open()?;
            let mode = file.metadata()?.mode();
            if mode & libc::S_IROTH != 0 {
                write_new("store.file", &target, &read_all(&file)?, mode & 0o755)?;
            }
        }
    }
    sync_directory(to)
}

/// Gives `owner` the directories that root has made in a directory of that user, who could already replace them.
pub fn hand_back(top: &Place, owner: &Rights) -> io::Result<()> {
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

fn public_entries(directory: &Place) -> io::Result<Vec<Place>> {
    if directory.real_path().iter().count() > MAX_DEPTH {
        return Err(io::Error::other("the tree is too deep"));
    }
    let mut entries = directory.entries()?;
    entries.retain(|entry| {
        entry
            .metadata()
            .is_ok_and(|found| found.mode() & libc::S_IROTH != 0)
    });
    Ok(entries)
}
