//! Allows only one agent for one Kong, with a lock on the directories that it changes.

use std::fs::File;
use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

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
            if let Err(std::fs::TryLockError::WouldBlock) = file.try_lock() {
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
}
