//! Locks a shared LuaRocks tree, such as /usr/local, and checks that LuaRocks can write to it.
//!
//! The `rights` of a [`WorkDir`] are those of the user that runs LuaRocks. `rights.act` runs a
//! closure as that user.

use std::fs::TryLockError;
use std::io;
use std::time::Duration;

use kctl_host::directory_lock::DirectoryLockFile;
use kctl_host::durable;
use kctl_host::guarded::{self, GuardedPath};
use kctl_kong::slot::{TREE_LUA_DIR, TREE_RECORDS_DIR};
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::{Poller, TimedOut};
use kctl_protocol::spec::Failure;

use super::RockTree;
use crate::packages::luarocks::rocks_dir;
use crate::packages::work_dir::WorkDir;

/// How long to wait for the lock on the tree.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl RockTree<'_> {
    /// Locks the tree, because LuaRocks before 3.10 has no lock of its own.
    pub(super) async fn lock(&self, work_dir: &WorkDir) -> Result<DirectoryLockFile, Failure> {
        let not_writable = |error| self.not_writable_failure(work_dir, &error);
        self.create_writable_dirs(work_dir).map_err(not_writable)?;

        let poller = Poller::every(POLL_INTERVAL).for_at_most(LOCK_TIMEOUT);
        let file = loop {
            match DirectoryLockFile::try_take(self.tree) {
                Ok(file) => break file,
                Err(TryLockError::Error(error)) => return Err(not_writable(error)),
                Err(TryLockError::WouldBlock) => {}
            }
            if let Err(TimedOut) = poller.pause().await {
                let message = format!(
                    "another process is changing the tree {}",
                    self.tree.display()
                );
                return Err(Failure::new(Code::TREE_BUSY, message));
            }
        };
        // LuaRocks inherits the lock, so the tree stays locked if LuaRocks outlives this agent.
        file.pass_to_children().map_err(not_writable)?;
        Ok(file)
    }

    /// Creates the tree's directories, and checks that LuaRocks's user can write to them.
    fn create_writable_dirs(&self, work_dir: &WorkDir) -> io::Result<()> {
        let rights = &work_dir.rights;
        // If the agent is root but LuaRocks runs as the tree's owner, give that user the
        // directories that root has made in the tree. A failure shows in the write test below.
        if rights.drops_root() {
            for subdir in [TREE_LUA_DIR, TREE_RECORDS_DIR] {
                let _checked_below = GuardedPath::to_change(&self.tree.join(subdir))
                    .and_then(|top| guarded::tree::hand_back(&top, rights));
            }
        }
        for dir in [self.lua_root(), rocks_dir(self.tree)] {
            rights.act(|| durable::make_directories(&dir))?;
            // Only a real write also detects read-only mounts and quotas.
            rights.act(|| tempfile::tempfile_in(&dir))?;
        }
        Ok(())
    }

    fn not_writable_failure(&self, work_dir: &WorkDir, error: &io::Error) -> Failure {
        let mut message = format!(
            "the agent cannot write to the tree {} ({error})",
            self.tree.display()
        );
        if work_dir.rights.drops_root() {
            message += &format!(
                "; it acts as user {}, who can replace LuaRocks or the tree, so give the tree \
                 to that user",
                work_dir.rights.user
            );
        }
        Failure::new(Code::TREE_NOT_WRITABLE, message)
    }
}
