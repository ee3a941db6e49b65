//! A lock file that a command has read, and the errors for downloads that do not match it. It lists
//! the exact version and digest of each rock.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rocks::{Lock, LockedRock, Requirement};

#[derive(Debug)]
pub struct RockLockFile {
    /// How messages name it.
    pub label: String,
    pub lock: Lock,
    /// It comes from a bundle, an archive of rocks for offline use, and not from `--lock`.
    pub is_bundled: bool,
}

impl RockLockFile {
    pub fn mismatch_error(&self, what: &str) -> Fault {
        let hint = if self.is_bundled {
            "write the bundle again, with --kong for the version of these nodes"
        } else {
            "name what the lock has, or delete the lock to resolve again"
        };
        Fault::new(
            Code::LOCK_MISMATCH,
            format!("{} does not fit: {what}", self.label),
        )
        .hint(hint)
    }

    /// # Errors
    /// `SHA256_MISMATCH` unless the two values are equal.
    pub fn check(
        &self,
        what: &str,
        found: &dyn ToString,
        locked: &dyn ToString,
    ) -> Result<(), Fault> {
        let found = found.to_string();
        let locked = locked.to_string();
        if found == locked {
            return Ok(());
        }
        let message = format!(
            "{what} is {found}, but {} names {locked}; nothing was changed",
            self.label
        );
        Err(Fault::new(Code::SHA256_MISMATCH, message).hint(
            "find out why it has changed; to accept the change, \
             delete the lock or write the bundle again",
        ))
    }

    pub fn rock(&self, wanted: &Requirement) -> Result<&LockedRock, Fault> {
        match self.lock.rock(&wanted.name) {
            Some(rock)
                if wanted.matches_name(&rock.full_name()) && wanted.matches(&rock.version) =>
            {
                Ok(rock)
            }
            Some(rock) => Err(self.mismatch_error(&format!(
                "it has {} {}, not {wanted}",
                rock.full_name(),
                rock.version
            ))),
            None => Err(self.mismatch_error(&format!("it does not have {}", wanted.full_name()))),
        }
    }
}
