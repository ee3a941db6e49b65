//! Keeps the `kctl-keeper` in each plugin server's directory equal to the running kctl.
//!
//! The keeper restarts the server when it exits, and is a copy of kctl's executable. An upgrade of
//! kctl's package does not replace such copies, so the agent does.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kctl_host::durable::{ensure_room, sync_directory};
use parking_lot::Mutex;
use rustix::process::{Signal, geteuid};

use super::{ReleaseServer, keeper, replace, verify};

/// The running executable, even after an upgrade has replaced its file.
pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";

/// The files that were found equal to the running executable, so that each is compared only once.
static VERIFIED_COPIES: Mutex<BTreeSet<FileVersion>> = Mutex::new(BTreeSet::new());

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion {
    inode: u64,
    mtime: i64,
    mtime_nsec: i64,
}

impl ReleaseServer {
    /// Replaces a keeper of another kctl version, and kills its process. The server goes on, and
    /// the next keeper takes it over. Blocks.
    pub fn renew_keeper(&self) {
        let is_outdated = self.is_set_up() && !is_own_copy(&self.keeper());
        if !is_outdated {
            return;
        }
        let size = fs::metadata(OWN_PROGRAM).map_or(0, |program| program.len());
        if ensure_room(&[&self.home()], size).is_err() {
            // The old keeper still works, so it is not worth the last space on the disk.
            return;
        }
        match self.place_keeper() {
            Ok(()) => self.signal_and_wait(&self.keeper(), Signal::KILL),
            Err(error) => tracing::debug!(%error, "cannot renew the keeper of a plugin server"),
        }
    }

    /// Installs this executable as the keeper. Prefers a hard link to the keeper of another server,
    /// because a copy takes time and disk space, which a rollback may lack.
    pub(super) fn place_keeper(&self) -> io::Result<()> {
        // A hard link cannot replace a file, so it gets a temporary name first.
        let link = self.keeper().with_extension("part");
        // An interrupted attempt may have left that name behind.
        let _usually_absent = fs::remove_file(&link);
        let mut other_keepers = Self::homes(&self.lua_dir)
            .into_iter()
            .map(|home| home.join(keeper::PROGRAM));
        if let Some(current_copy) = other_keepers.find(|other| is_own_copy(other))
            && fs::hard_link(current_copy, &link).is_ok()
        {
            fs::rename(link, self.keeper())?;
            return sync_directory(&self.home());
        }
        replace(&self.keeper(), 0o755, |file| {
            io::copy(&mut File::open(OWN_PROGRAM)?, file).map(drop)
        })
    }
}

/// Whether `path` is a regular file of this user with the content of the running executable.
fn is_own_copy(path: &Path) -> bool {
    let Ok(file) = fs::symlink_metadata(path) else {
        return false;
    };
    if !file.is_file() || file.uid() != geteuid().as_raw() {
        return false;
    }
    let version = FileVersion {
        inode: file.ino(),
        mtime: file.mtime(),
        mtime_nsec: file.mtime_nsec(),
    };
    let mut verified_copies = VERIFIED_COPIES.lock();
    if verified_copies.contains(&version) {
        return true;
    }
    let is_equal = verify::has_same_content(Path::new(OWN_PROGRAM), path).unwrap_or_default();
    if is_equal {
        verified_copies.insert(version);
    }
    is_equal
}
