//! Resolves a path to a [`GuardedPath`]: an open directory and a name in it.
//!
//! It opens one name at a time, and follows links itself. A process of root thereby learns where
//! another user could redirect the path: at a link of that user, or in a directory that the user
//! can change (an `Exposure`).

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{CWD, Mode, OFlags, openat, readlinkat};
use rustix::io::Errno;

use super::{Exposure, ForeignLink, GuardedPath};

/// The most links that one walk follows. This is the kernel's limit.
const MAX_LINKS: usize = 40;
/// Opens a handle to a directory entry itself, without following or reading it.
const HANDLE_FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

impl GuardedPath {
    /// Resolves the names of an absolute path like the kernel. The first name is `/`.
    pub(super) fn walk(mut remaining_names: VecDeque<OsString>) -> io::Result<Self> {
        let mut place = Self::at_root()?;
        let mut links_followed = 0;
        while let Some(name) = remaining_names.pop_front() {
            let is_last = remaining_names.is_empty();
            let entry = match place.open_entry(&name) {
                // Only the last name may be missing.
                Err(Errno::NOENT) if is_last => {
                    return Ok(Self { name, ..place });
                }
                opened => opened?,
            };
            let metadata = entry.metadata()?;
            if metadata.is_symlink() {
                links_followed += 1;
                if links_followed > MAX_LINKS {
                    return Err(Errno::LOOP.into());
                }
                let target = place.read_link(&name, &entry, &metadata)?;
                // The target's names take the place of the link's name.
                for target_name in target.iter().rev() {
                    remaining_names.push_front(target_name.to_owned());
                }
            } else if is_last && stays_in_directory(&name) {
                // The last name is not entered: a place is a directory and a name in it.
                return Ok(Self { name, ..place });
            } else {
                place.enter(&name, entry, &metadata);
            }
        }
        // The path ended with `/` or `..`, so the place is `.` in the directory entered last.
        Ok(place)
    }

    /// The start of every walk. Its path stays empty until the walk enters the name `/`.
    fn at_root() -> io::Result<Self> {
        let root = File::from(openat(CWD, "/", HANDLE_FLAGS, Mode::empty())?);
        Ok(Self {
            system_owner: root.metadata()?.uid(),
            directory: Arc::new(root),
            directory_path: PathBuf::new(),
            name: ".".into(),
            foreign_links: Vec::new(),
            exposures: Vec::new(),
        })
    }

    /// Returns the target of a link in this directory, and records the link if it is foreign.
    fn read_link(&mut self, name: &OsStr, link: &File, metadata: &Metadata) -> io::Result<PathBuf> {
        if let Some(owner) = self.foreign_owner(metadata) {
            self.foreign_links.push(ForeignLink {
                path: self.directory_path.join(name),
                owner,
            });
        }
        // With an empty name, this reads the very link whose owner was just checked.
        let target = readlinkat(link, "", Vec::new())?;
        Ok(OsString::from_vec(target.into_bytes()).into())
    }

    pub(super) fn open_entry(&self, name: &OsStr) -> Result<File, Errno> {
        // Try `O_DIRECTORY` first, because only that triggers an automount.
        match openat(
            &self.directory,
            name,
            HANDLE_FLAGS | OFlags::DIRECTORY,
            Mode::empty(),
        ) {
            Err(Errno::NOTDIR | Errno::LOOP) => {
                openat(&self.directory, name, HANDLE_FLAGS, Mode::empty())
            }
            opened => opened,
        }
        .map(File::from)
    }

    /// Steps into a directory, and records whether other users can change it.
    pub(super) fn enter(&mut self, name: &OsStr, directory: File, metadata: &Metadata) {
        if name == ".." {
            self.directory_path.pop();
        } else if name != "." {
            self.directory_path.push(name);
        }
        self.directory = Arc::new(directory);

        let owner = self.foreign_owner(metadata);
        let is_exposed_by_mode =
            is_writable_by_others(metadata) && rustix::process::geteuid().is_root();
        if owner.is_some() || is_exposed_by_mode {
            self.exposures.push(Exposure {
                directory: self.directory_path.clone(),
                owner,
            });
        }
    }
}

/// Whether `name` stands for an entry of the current directory.
fn stays_in_directory(name: &OsStr) -> bool {
    name != "/" && name != ".."
}

/// Whether the mode of a directory lets other users replace root's files in it.
fn is_writable_by_others(metadata: &Metadata) -> bool {
    // Members of root's own group do not count as other users.
    let write_bits = if metadata.gid() == 0 {
        libc::S_IWOTH
    } else {
        libc::S_IWOTH | libc::S_IWGRP
    };
    // In a sticky directory such as /tmp, users can replace only their own files.
    let is_sticky = metadata.mode() & libc::S_ISVTX != 0;
    metadata.mode() & write_bits != 0 && !is_sticky
}
