//! Allows only one agent for one Kong, with a lock on the directories that it changes.
//!
//! The lock is an `flock` on a file in the directory ([`LOCK_FILE`]). The directory itself would
//! not do: every user who can read it could lock it, and keep the agent from starting.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;
use std::time::{Duration, Instant};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::BlockingPoller;

use crate::guarded::{GuardedPath, is_same_file};

/// How long to wait for a lock. A child that a killed agent has just forked keeps the lock until it
/// calls `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The name of the file that is locked.
pub const LOCK_FILE: &str = ".kctl-lock";

/// A lock that is held until dropped.
#[derive(Debug)]
#[must_use]
pub struct DirectoryLock {
    _held: Vec<DirectoryLockFile>,
}

impl DirectoryLock {
    /// Locks the directories. Skips those that cannot be opened, such as one that does not exist
    /// yet.
    ///
    /// # Errors
    /// `AGENT_RUNNING`.
    pub fn acquire(directories: &[&Path]) -> Result<Self, Fault> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let mut held = Vec::new();
        for directory in directories {
            match DirectoryLockFile::take(directory, || Instant::now() < deadline) {
                Ok(lock) => held.push(lock),
                Err(TryLockError::Error(error)) => {
                    tracing::debug!(%error, "cannot lock {}", directory.display())
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(Fault::new(
                        Code::AGENT_RUNNING,
                        format!("another agent uses {}", directory.display()),
                    )
                    .hint(
                        "stop the other agent, or give each agent its own Kong and its own \
                         directories",
                    ));
                }
            }
        }
        Ok(Self { _held: held })
    }
}

/// The lock of one directory. Only root and the directory's owner can open its file. Dropping it
/// deletes the file.
#[derive(Debug)]
pub struct DirectoryLockFile {
    /// The file's name in the open directory, which links of other users cannot redirect.
    place: GuardedPath,
    /// `None` if this process cannot create the file, as on a full disk.
    file: Option<File>,
}

impl DirectoryLockFile {
    /// Takes the lock. If it is held, retries as long as `keep_waiting` returns true.
    ///
    /// # Errors
    /// `WouldBlock`, or why the directory cannot be opened.
    pub fn take(directory: &Path, keep_waiting: impl Fn() -> bool) -> Result<Self, TryLockError> {
        loop {
            match Self::try_take(directory) {
                Err(TryLockError::WouldBlock) if keep_waiting() => {
                    std::thread::sleep(POLL_INTERVAL)
                }
                outcome => return outcome,
            }
        }
    }

    /// Takes the lock without waiting.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub fn try_take(directory: &Path) -> Result<Self, TryLockError> {
        let place = GuardedPath::inside(directory)
            .map_err(TryLockError::Error)?
            .sibling(LOCK_FILE);
        let directory = File::open(place.pinned_directory()).map_err(TryLockError::Error)?;
        // The agent must also start on a full disk. It then runs without the lock.
        let file = open_or_create(&place, &directory).ok();
        if let Some(file) = &file {
            // A lock on a file that the previous holder has just deleted would exclude nobody.
            let has_lock = try_lock(file) && is_at(file, &place);
            if !has_lock {
                return Err(TryLockError::WouldBlock);
            }
        }
        Ok(Self { place, file })
    }

    /// Lets child processes inherit the lock, so that it lasts while they outlive this process.
    ///
    /// # Errors
    /// Those of `fcntl`.
    pub fn pass_to_children(&self) -> io::Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        // Clear close-on-exec.
        Ok(rustix::io::fcntl_setfd(file, rustix::io::FdFlags::empty())?)
    }
}

impl Drop for DirectoryLockFile {
    fn drop(&mut self) {
        if let Some(file) = &self.file
            && is_at(file, &self.place)
        {
            // If this fails, the next holder reuses the file.
            let _best_effort = self.place.remove();
        }
    }
}

/// Tries to lock `file`. Returns false only if the lock is held elsewhere. Any other error, as on a
/// file system without locks, counts as success.
fn try_lock(file: &File) -> bool {
    !matches!(file.try_lock(), Err(TryLockError::WouldBlock))
}

/// Whether the open `file` is still the one at `place`.
fn is_at(file: &File, place: &GuardedPath) -> bool {
    match (file.metadata(), place.metadata()) {
        (Ok(opened), Ok(current)) => is_same_file(&opened, &current),
        _ => false,
    }
}

fn open_or_create(place: &GuardedPath, directory: &File) -> io::Result<File> {
    place.check_writable()?;
    // The holder may delete the file between the two calls, so repeat until one succeeds.
    loop {
        match place.create() {
            Ok(file) => {
                // Let the directory's owner open the file too. Only root may change the owner.
                let _best_effort = fchown(&file, Some(directory.metadata()?.uid()), None);
                return Ok(file);
            }
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Err(_already_exists) => {}
        }
        match place.open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return opened,
        }
    }
}

/// Locks any open file, for callers with a lock file of their own. Returns false if another process
/// keeps the lock for [`LOCK_TIMEOUT`].
pub fn lock_with_timeout(file: &File) -> bool {
    BlockingPoller::every(POLL_INTERVAL)
        .for_at_most(LOCK_TIMEOUT)
        .until(|| try_lock(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_accept_only_one_agent() {
        let dir = tempfile::tempdir().unwrap();
        let one = dir.path().join("a");
        let other = dir.path().join("b");
        std::fs::create_dir(&one).unwrap();
        let first = DirectoryLock::acquire(&[&one, &other]).unwrap();
        assert_eq!(
            DirectoryLock::acquire(&[&other, &one]).unwrap_err().code,
            Code::AGENT_RUNNING
        );
        drop(first);
        let _second = DirectoryLock::acquire(&[&one]).unwrap();
    }

    #[test]
    fn a_lock_that_is_released_a_moment_later_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirectoryLock::acquire(&[dir.path()]).unwrap();
        std::thread::scope(|threads| {
            threads.spawn(|| {
                std::thread::sleep(POLL_INTERVAL * 3);
                drop(first);
            });
            let _second = DirectoryLock::acquire(&[dir.path()]).unwrap();
        });
    }
}
