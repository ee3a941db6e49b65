//! The directory around a scratch prefix. It stays the agent's, so other users cannot put links
//! where the agent writes.
//!
//! Kong's commands may run as another user than the agent: `Rights::drops_root` holds if the agent
//! is root and that user is not.
#![expect(clippy::disallowed_methods, reason = "no other user can write here")]

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown, fchown};
use std::path::{Path, PathBuf};

use kctl_host::durable::make_directories;
use kctl_host::rights::Rights;
use rustix::fs::{XattrFlags, setxattr};
use tempfile::TempDir;

#[derive(Debug)]
pub struct PrivateDirectory(TempDir);

impl PrivateDirectory {
    pub fn create(tag: &str) -> io::Result<Self> {
        let closed = Permissions::from_mode(0o700);
        tempfile::Builder::new()
            .prefix(tag)
            .rand_bytes(6)
            .permissions(closed)
            .tempdir()
            .map(Self)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Lets these users enter, and no others. A file system without access control lists admits the
    /// group of the first.
    pub fn admit(&self, users: &[Rights]) -> io::Result<()> {
        // The agent's own user owns the directory, and needs no entry.
        let others: Vec<&Rights> = users.iter().filter(|rights| rights.drops_root()).collect();
        let Some(first) = others.first() else {
            return Ok(());
        };
        let list = encode_access_list(&others.iter().map(|rights| rights.user).collect());
        setxattr(
            self.path(),
            "system.posix_acl_access",
            &list,
            XattrFlags::empty(),
        )
        .or_else(|_| {
            chown(self.path(), None, Some(first.group))?;
            fs::set_permissions(self.path(), Permissions::from_mode(0o710))
        })
    }

    /// Creates a directory for `owner`. From then on, only that user's rights may write there.
    pub fn create_subdirectory_for(&self, name: &str, owner: &Rights) -> io::Result<()> {
        let path = self.path().join(name);
        make_directories(&path)?;
        if owner.drops_root() {
            chown(&path, Some(owner.user), Some(owner.group))?;
        }
        Ok(())
    }

    /// Writes a file that only `reader` can open.
    pub fn write(&self, name: &str, text: &[u8], reader: &Rights) -> io::Result<PathBuf> {
        let path = self.path().join(name);
        path.parent().map_or(Ok(()), make_directories)?;
        // `create_new` fails on a file from an earlier call.
        let _usually_absent = fs::remove_file(&path);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(text)?;
        if reader.drops_root() {
            fchown(&file, Some(reader.user), Some(reader.group))?;
        }
        Ok(path)
    }
}

/// `u::rwx,u:USER:x,g::-,m::x,o::-` in the format of linux/posix_acl_xattr.h. libacl would be a
/// dependency at run time.
fn encode_access_list(users: &BTreeSet<u32>) -> Vec<u8> {
    const VERSION: u32 = 2;
    const OWNER: u16 = 0x01;
    const USER: u16 = 0x02;
    const GROUP: u16 = 0x04;
    const MASK: u16 = 0x10;
    const OTHERS: u16 = 0x20;
    const NO_ID: u32 = u32::MAX;
    const ALL: u16 = 0o7;
    const ENTER: u16 = 0o1;

    let mut entries = vec![(OWNER, ALL, NO_ID)];
    entries.extend(users.iter().map(|user| (USER, ENTER, *user)));
    entries.extend([(GROUP, 0, NO_ID), (MASK, ENTER, NO_ID), (OTHERS, 0, NO_ID)]);
    let mut bytes = VERSION.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}
