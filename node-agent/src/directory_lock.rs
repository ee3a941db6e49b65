//! Allows only one agent for one Kong, with a lock on the directories that it changes.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

/// How long to wait for a lock. A child of a killed agent holds it until the child has executed its program.
const WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// A lock that is held until dropped. It locks the directories themselves, so it leaves no lock files behind.
#[derive(Debug)]
#[must_use]
pub struct DirectoryLock {
    _held: Vec<File>,
}

impl DirectoryLock {
    /// Locks the directories. Skips those that do not exist, because no agent can work there yet.
    ///
    /// # Errors
    /// `AGENT_RUNNING`.
    pub fn on(directories: &[&Path]) -> Result<Self, Fault> {
        let mut held = Vec::new();
        for directory in directories {
            let Ok(file) = File::open(directory) else { continue };
            if stays_locked(&file) {
                return Err(Fault::new(
                    Code::AGENT_RUNNING,
                    format!("another agent uses {}", directory.display()),
                )
                .hint("stop the other agent, or give each agent its own Kong and its own directories"));
            }
            held.push(file);
        }
        Ok(Self { _held: held })
    }
}

/// Takes the lock on `file`, unless another process keeps it for [`WAIT`].
pub(crate) fn stays_locked(file: &File) -> bool {
    let deadline = Instant::now() + WAIT;
    while let Err(std::fs::TryLockError::WouldBlock) = file.try_lock() {
        if Instant::now() >= deadline {
            return true;
        }
        std::thread::sleep(POLL);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_accept_only_one_agent() {
        let dir = tempfile::tempdir().unwrap();
        let (one, other) = (dir.path().join("a"), dir.path().join("b"));
        std::fs::create_dir(&one).unwrap();
        let first = DirectoryLock::on(&[&one, &other]).unwrap();
        assert_eq!(DirectoryLock::on(&[&other, &one]).unwrap_err().code, Code::AGENT_RUNNING);
        drop(first);
        let _second = DirectoryLock::on(&[&one]).unwrap();
    }

    #[test]
    fn a_lock_that_is_released_a_moment_later_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirectoryLock::on(&[dir.path()]).unwrap();
        std::thread::scope(|threads| {
            threads.spawn(|| {
                std::thread::sleep(POLL * 3);
                drop(first);
            });
            let _second = DirectoryLock::on(&[dir.path()]).unwrap();
        });
    }
}
