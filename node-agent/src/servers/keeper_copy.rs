//! Keeps the `kctl-keeper` of each home equal to the running kctl. A package replaces only its own files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use parking_lot::Mutex;
use rustix::process::{Signal, geteuid};

use super::{Server, control, keeper, replace};
use crate::durable::{ensure_room, sync_directory};

/// It stays the running program even after an upgrade has replaced the file.
pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";

/// Inode and time of modification of the copies that were compared already.
static CURRENT: Mutex<BTreeSet<(u64, i64, i64)>> = Mutex::new(BTreeSet::new());

impl Server {
    /// Replaces the keeper of another kctl, and ends it. The server goes on, and the next keeper takes it over. Blocks.
    pub fn renew_keeper(&self) {
        let size = fs::metadata(OWN_PROGRAM).map_or(0, |program| program.len());
        if !self.is_set_up()
            || is_own_copy(&self.keeper())
            || ensure_room(&[&self.home()], size).is_err()
        {
            return;
        }
        match self.place_keeper() {
            Ok(()) => self.end(&self.keeper(), Signal::KILL),
            Err(error) => tracing::debug!(%error, "cannot renew the keeper of a plugin server"),
        }
    }

    /// Links the keeper of another home if it is this program. A copy takes time and room, which a rollback may lack.
    pub(super) fn place_keeper(&self) -> io::Result<()> {
        let link = self.keeper().with_extension("part");
        let _usually_absent = fs::remove_file(&link);
        let mut others = Self::homes(&self.lua_dir)
            .into_iter()
            .map(|home| home.join(keeper::PROGRAM));
        if others
            .find(|other| is_own_copy(other))
            .is_some_and(|other| fs::hard_link(other, &link).is_ok())
        {
            fs::rename(link, self.keeper())?;
            return sync_directory(&self.home());
        }
        replace(&self.keeper(), 0o755, |file| {
            io::copy(&mut File::open(OWN_PROGRAM)?, file).map(drop)
        })
    }
}

fn is_own_copy(path: &Path) -> bool {
    let Ok(file) = fs::symlink_metadata(path) else {
        return false;
    };
    if !file.is_file() || file.uid() != geteuid().as_raw() {
        return false;
    }
    let stamp = (file.ino(), file.mtime(), file.mtime_nsec());
    let mut current = CURRENT.lock();
    if !current.contains(&stamp)
        && control::is_same_file(Path::new(OWN_PROGRAM), path).unwrap_or_default()
    {
        current.insert(stamp);
    }
    current.contains(&stamp)
}
