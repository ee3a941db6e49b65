//! The lock file (`--lock`) with the exact rocks of a command. The caller decides when to save it.

use std::path::PathBuf;

use kctl_client::{CommandOutcome, file, plain_note};
use kctl_rocks::Lock;

#[derive(Debug)]
pub struct NewLock {
    pub(super) path: PathBuf,
    pub(super) lock: Lock,
}

impl NewLock {
    /// Adds the rocks of another request of the same command.
    pub fn merge(&mut self, other: Self) {
        self.lock.merge(other.lock);
    }

    /// Checks that the lock's directory can be written, before the command changes anything.
    pub fn ensure_writable(&self) -> CommandOutcome {
        file::ensure_writable(&self.path, "--lock")
    }

    /// Whether it names rocks that the nodes have themselves.
    pub fn has_provided(&self) -> bool {
        !self.lock.provided.is_empty()
    }

    pub fn save(&self) -> CommandOutcome {
        file::write(&self.path, self.lock.to_toml().as_bytes(), "--lock")?;
        plain_note!("✔ locked     {}", self.path.display());
        Ok(())
    }
}
