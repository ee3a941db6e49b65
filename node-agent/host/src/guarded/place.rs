//! Resolves a path one name at a time, and notes which other users can influence where it leads.
//!
//! The agent often runs as root in directories of other users. Such a user could plant a link, and
//! so make root read or overwrite any file.
//!
//! The result is a [`GuardedPath`]: an open directory and a name in it. If this process is root, it
//! also lists two kinds of risk on the way:
//!
//! - A [`ForeignLink`] is a symbolic link of another user. Root may use its target only as far as
//!   that user could.
//! - An [`Exposure`] is a directory in which other users can replace files.
//!
//! `openat2` cannot do this. It can only forbid all links, or those that leave a directory, and
//! both would reject a kong.conf that is a link.

mod walk;

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use rustix::fs::OFlags;

use super::is_same_file;
use crate::regular_file::{open_regular, path_of, read_all};
use crate::rights::Rights;

/// A user id and a group id.
type Owner = (u32, u32);

/// A name in an open directory. Later renames and links on the way cannot redirect it. The file
/// need not exist.
#[derive(Clone, Debug)]
pub struct GuardedPath {
    directory: Arc<File>,
    /// The directory's path without links.
    directory_path: PathBuf,
    name: OsString,
    /// The owner of `/`, who counts as root. In a user namespace, the host's root has another id.
    system_owner: u32,
    foreign_links: Vec<ForeignLink>,
    exposures: Vec<Exposure>,
}

#[derive(Clone, Debug)]
struct ForeignLink {
    path: PathBuf,
    owner: Owner,
}

/// A directory in which other users than root can replace files.
#[derive(Clone, Debug)]
pub struct Exposure {
    pub directory: PathBuf,
    /// `None` if root owns the directory; it is then exposed because its mode lets others write.
    pub owner: Option<Owner>,
}

impl fmt::Display for Exposure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.owner {
            Some((user, _)) => write!(f, "{} belongs to user {user}", self.directory.display()),
            None => write!(f, "other users may write to {}", self.directory.display()),
        }
    }
}

impl GuardedPath {
    /// Where `path` leads, with all links followed.
    ///
    /// # Errors
    /// Those of `open` for its directory.
    pub fn resolve(path: &Path) -> io::Result<Self> {
        Self::walk(split_names(&std::path::absolute(path)?))
    }

    /// The entry `.` of a directory. Use [`Self::sibling`] to get from there to any name in it.
    ///
    /// # Errors
    /// Those of `open`.
    pub fn inside(directory: &Path) -> io::Result<Self> {
        let mut names = split_names(&std::path::absolute(directory)?);
        names.push_back(".".into());
        Self::walk(names)
    }

    /// The place at which to create, replace or delete `path`. A link at the last name is not
    /// followed.
    ///
    /// # Errors
    /// As [`Self::inside`] and [`Self::check_writable`].
    pub fn to_change(path: &Path) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let place = match path.parent().zip(path.file_name()) {
            Some((directory, name)) => Self::inside(directory)?.sibling(name),
            // The path is `/` or ends with `..`, so it names a directory.
            None => Self::inside(&path)?,
        };
        place.check_writable()?;
        Ok(place)
    }

    /// The file's owner, if that is another user than root. Always `None` unless this process is
    /// root, because only root needs the protection.
    fn foreign_owner(&self, file: &Metadata) -> Option<Owner> {
        let belongs_to_root = file.uid() == 0 || file.uid() == self.system_owner;
        let is_foreign = !belongs_to_root && rustix::process::geteuid().is_root();
        is_foreign.then(|| (file.uid(), file.gid()))
    }

    /// Another name in the same directory.
    #[must_use]
    pub fn sibling(&self, name: impl Into<OsString>) -> Self {
        Self {
            name: name.into(),
            ..self.clone()
        }
    }

    pub fn name(&self) -> &OsStr {
        &self.name
    }

    /// Its path without links, for messages and comparisons.
    pub fn real_path(&self) -> PathBuf {
        self.directory_path.join(&self.name)
    }

    /// A path through the descriptor of the open directory in `/proc`, valid while this value
    /// lives. Use it only for calls that do not follow a link at the last name, such as an
    /// exclusive creation or a rename.
    pub fn pinned(&self) -> PathBuf {
        self.pinned_directory().join(&self.name)
    }

    pub fn pinned_directory(&self) -> PathBuf {
        path_of(&self.directory)
    }

    /// The first directory on the way that other users can change.
    pub fn exposure(&self) -> Option<&Exposure> {
        self.exposures.first()
    }

    /// The nearest owner other than root: of the file, or of a directory on the way.
    pub(super) fn other_owner(&self) -> Option<Owner> {
        let file_owner = self
            .metadata()
            .ok()
            .and_then(|file| self.foreign_owner(&file));
        file_owner.or_else(|| {
            self.exposures
                .iter()
                .rev()
                .find_map(|exposure| exposure.owner)
        })
    }

    pub fn has_foreign_link(&self) -> bool {
        !self.foreign_links.is_empty()
    }

    pub(super) fn link_owners(&self) -> impl Iterator<Item = Rights> {
        self.foreign_links
            .iter()
            .map(|link| Rights::of_owner(link.owner))
    }

    /// Checks that `reader` could read `file`, which root has opened at this path. The file's owner
    /// always could, by changing its mode.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub fn check_readable(&self, file: &Metadata, reader: &Rights) -> io::Result<()> {
        let path = self.real_path();
        // The check is needed only if this process is root and the reader is not.
        if !reader.drops_root() {
            return Ok(());
        }
        if file.uid() == reader.user || can_open(reader, &path, file) {
            return Ok(());
        }
        Err(denied(format!(
            "user {} may not read {}",
            reader.user,
            path.display()
        )))
    }

    /// Checks that the owner of each link on the way could change the file without root.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub fn check_writable(&self) -> io::Result<()> {
        for ForeignLink { path, owner } in &self.foreign_links {
            let (user, _) = *owner;
            let owns_file = self.metadata().is_ok_and(|file| file.uid() == user);
            let may_change =
                owns_file || Rights::of_owner(*owner).may_change(&self.directory.metadata()?);
            if !may_change {
                let link = path.to_string_lossy();
                return Err(denied(format!(
                    "the link {link} belongs to user {user}, who may not change {}; if the link \
                     is right: chown -h root {}",
                    self.real_path().display(),
                    shlex::try_quote(&link).unwrap_or_default()
                )));
            }
        }
        Ok(())
    }

    /// # Errors
    /// Those of `lstat`.
    pub fn metadata(&self) -> io::Result<Metadata> {
        fs::symlink_metadata(self.pinned())
    }

    /// Opens the regular file for reading, with the rights of this process.
    ///
    /// # Errors
    /// Those of `open`; `IsADirectory` or `InvalidInput` for another kind of file.
    pub fn open(&self) -> io::Result<File> {
        open_regular(&self.pinned(), OFlags::NOFOLLOW)
    }

    /// # Errors
    /// As [`Self::open`].
    pub fn read(&self) -> io::Result<Vec<u8>> {
        read_all(&self.open()?)
    }

    /// Creates a file that only its owner can open.
    ///
    /// # Errors
    /// Those of `open`; `AlreadyExists` even for a dangling link.
    pub fn create(&self) -> io::Result<File> {
        File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.pinned())
    }

    /// # Errors
    /// Those of `unlink`.
    pub fn remove(&self) -> io::Result<()> {
        fs::remove_file(self.pinned())
    }

    /// Lets all users read the file, or read and enter the directory.
    ///
    /// # Errors
    /// Those of `chmod`; `PermissionDenied` for a link.
    pub fn make_readable(&self) -> io::Result<()> {
        let (handle, metadata) = self.open_unless_link()?;
        let read_bits = if metadata.is_dir() { 0o555 } else { 0o444 };
        fs::set_permissions(
            path_of(&handle),
            Permissions::from_mode(metadata.mode() | read_bits),
        )
    }

    /// Makes `owner` the file's owner.
    ///
    /// # Errors
    /// Those of `chown`; `PermissionDenied` for a link.
    pub fn give_to(&self, owner: &Rights) -> io::Result<()> {
        let (handle, _) = self.open_unless_link()?;
        chown(path_of(&handle), Some(owner.user), Some(owner.group))
    }

    /// Opens a handle to the entry. Rejects a symbolic link. Below an [`Exposure`] it also rejects
    /// a file with several hard links: another user may have linked a private file here, and a new
    /// mode or owner would apply to that file.
    fn open_unless_link(&self) -> io::Result<(File, Metadata)> {
        let handle = self.open_entry(&self.name)?;
        let metadata = handle.metadata()?;
        let is_exposed_hard_link =
            !metadata.is_dir() && metadata.nlink() > 1 && self.exposure().is_some();
        if metadata.is_symlink() || is_exposed_hard_link {
            return Err(denied(format!("{} is a link", self.real_path().display())));
        }
        Ok((handle, metadata))
    }

    /// The entries of the directory at this place. It must not be a link.
    ///
    /// # Errors
    /// Those of `open` and `readdir`.
    pub fn entries(&self) -> io::Result<Vec<Self>> {
        let (directory, metadata) = self.open_unless_link()?;
        let mut inside = self.clone();
        inside.enter(&self.name, directory, &metadata);
        fs::read_dir(inside.pinned_directory())?
            .map(|entry| Ok(inside.sibling(entry?.file_name())))
            .collect()
    }
}

/// Whether `reader` can open `path`, and gets `file` there.
fn can_open(reader: &Rights, path: &Path, file: &Metadata) -> bool {
    let metadata = reader.open(path).and_then(|handle| handle.metadata());
    metadata.is_ok_and(|metadata| is_same_file(&metadata, file))
}

/// Splits `/etc/kong` into `/`, `etc` and `kong`.
fn split_names(path: &Path) -> VecDeque<OsString> {
    path.iter().map(OsStr::to_owned).collect()
}

fn denied(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}
