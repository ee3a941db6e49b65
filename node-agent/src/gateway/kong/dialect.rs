//! Finds out the version of Kong with `kong version`, and again after its files or the master changed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, KongRocks};

use super::Kong;
use crate::gateway::cli::Cli;
use crate::gateway::conf::effective::Environment;
use crate::gateway::dialect::Dialect;
use crate::gateway::installation::Installation;
use crate::gateway::process::{ProcessId, ProcessTree};

/// Identifies the files and the master that an answer is about.
type Stamp = (u64, Option<ProcessId>);

/// The answer of `kong version`, with the stamp for which it is valid.
#[derive(Debug)]
struct Answer {
    installation: Installation,
    /// `None` after a later `kong version` failed.
    stamp: Option<Stamp>,
    dialect: Dialect,
    /// With the stamp of the manifests that they were read from.
    rocks: Option<(u64, Arc<KongRocks>)>,
}

#[derive(Debug, Default)]
pub(super) struct DialectCache(Mutex<Option<Answer>>);

impl DialectCache {
    fn lock(&self) -> MutexGuard<'_, Option<Answer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kong {
    /// The last dialect that was found; the newest one before the first answer.
    pub(super) fn dialect(&self) -> Dialect {
        self.known.lock().as_ref().map_or_else(Dialect::default, |answer| answer.dialect)
    }

    /// The dialect of this Kong. Runs `kong version` if the last answer is no longer valid.
    ///
    /// # Errors
    /// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub(super) async fn ask_version(&self) -> Result<Dialect, Failure> {
        if let Some(answer) = &*self.known.lock()
            && answer.stamp == Some(self.stamp(&answer.installation))
        {
            return Ok(answer.dialect);
        }
        self.ask_version_again().await
    }

    /// As [`Self::ask_version`], but always runs the command.
    pub(super) async fn ask_version_again(&self) -> Result<Dialect, Failure> {
        let installation = Installation::of(&self.config.bin);
        let stamp = Some(self.stamp(&installation));
        let answered = self.run_version().await;

        let mut known = self.known.lock();
        let dialect = answered.inspect_err(|_| known.iter_mut().for_each(|answer| answer.stamp = None))?;
        let rocks = known.take().filter(|answer| answer.dialect == dialect).and_then(|answer| answer.rocks);
        *known = Some(Answer { installation, stamp, dialect, rocks });
        Ok(dialect)
    }

    async fn run_version(&self) -> Result<Dialect, Failure> {
        // The command reads and writes no files of Kong, so it can run as any user.
        let cli = Cli::plain(&self.config.bin);
        let ended = cli.run(&["version"], &Environment::new(), self.limits.command).await?;
        if !ended.succeeded() {
            let message = format!("`kong version` failed, so Kong's version is unknown: {}", ended.quoted());
            return Err(Failure::new(Code::KONG_NOT_RUNNABLE, message));
        }
        Dialect::of(&ended.stdout)
    }

    /// When the files of the Kong of the last answer came onto the disk.
    pub(super) fn installed_at(&self) -> SystemTime {
        self.known.lock().as_ref().map_or(SystemTime::UNIX_EPOCH, |answer| answer.installation.changed())
    }

    /// A number that changes with these files, and with the rocks in their tree.
    pub(super) fn installation_stamp(&self) -> u64 {
        let known = self.known.lock();
        known.as_ref().map_or(0, |answer| answer.installation.stamp() ^ answer.installation.rocks_stamp())
    }

    /// The rocks that the Kong of the last answer ships. Reads them again only after its tree changed.
    pub(super) fn rocks(&self) -> Arc<KongRocks> {
        let Some(Answer { installation, dialect, rocks, .. }) = &mut *self.known.lock() else {
            return Arc::default();
        };
        let stamp = installation.rocks_stamp();
        rocks.take_if(|(read, _)| *read != stamp);
        rocks.get_or_insert_with(|| (stamp, installation.rocks(dialect.version).into())).1.clone()
    }

    fn stamp(&self, installation: &Installation) -> Stamp {
        (installation.stamp(), ProcessTree::of(self.prefix()).map(|tree| tree.master))
    }
}
