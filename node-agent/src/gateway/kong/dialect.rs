//! Finds out the version of Kong with `kong version`, and again after the executable or the master changed.

use std::os::unix::fs::MetadataExt as _;
use std::sync::{Mutex, PoisonError};

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::Kong;
use crate::gateway::cli::Cli;
use crate::gateway::conf::effective::Environment;
use crate::gateway::dialect::Dialect;
use crate::gateway::process::{ProcessId, ProcessTree};

/// Identifies the executable and the master that an answer is about.
type Stamp = (Option<(u64, u64, i64, u64)>, Option<ProcessId>);

/// The answer of `kong version`, with the stamp for which it is valid.
#[derive(Debug, Default)]
pub(super) struct DialectCache(Mutex<Option<(Stamp, Dialect)>>);

impl DialectCache {
    fn get(&self) -> Option<(Stamp, Dialect)> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kong {
    /// The last dialect that was found; the newest one before the first answer.
    pub(super) fn dialect(&self) -> Dialect {
        self.known.get().map_or_else(Dialect::default, |(_, dialect)| dialect)
    }

    /// The dialect of this Kong. Runs `kong version` if the last answer is no longer valid.
    ///
    /// # Errors
    /// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub(super) async fn ask_version(&self) -> Result<Dialect, Failure> {
        let stamp = self.stamp();
        if let Some((known, dialect)) = self.known.get()
            && known == stamp
        {
            return Ok(dialect);
        }
        // The command reads and writes no files of Kong, so it can run as any user.
        let cli = Cli::plain(&self.config.bin);
        let ended = cli.run(&["version"], &Environment::new(), self.limits.command).await?;
        if !ended.succeeded() {
            let message = format!("`kong version` failed, so Kong's version is unknown: {}", ended.quoted());
            return Err(Failure::new(Code::KONG_NOT_RUNNABLE, message));
        }
        let dialect = Dialect::of(&ended.stdout)?;
        *self.known.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((stamp, dialect));
        Ok(dialect)
    }

    fn stamp(&self) -> Stamp {
        let file = std::fs::metadata(&self.config.bin).ok();
        let file = file.map(|m| (m.dev(), m.ino(), m.mtime_nsec() + m.mtime() * 1_000_000_000, m.len()));
        (file, ProcessTree::of(self.prefix()).map(|tree| tree.master))
    }
}
