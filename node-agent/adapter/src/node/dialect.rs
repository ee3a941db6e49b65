//! Detects which Kong the node has, and caches the result until its files or its master change.
//!
//! | Cached value | Source | Out of date after a change of |
//! |---|---|---|
//! | Version | `kong version` | Kong's files, or its master process |
//! | [`Distribution`]: bundled plugins, Lua search path | A second command | Kong's files |
//! | The rocks and modules that Kong ships | Kong's LuaRocks tree | Its rocks, or the search path |
//!
//! The result is a [`Dialect`]: the file format, commands and bundled plugins of that Kong.

use std::sync::Arc;
use std::time::SystemTime;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::environment::Environment;
use kctl_kong::installation::Installation;
use kctl_kong::installation::distribution::Distribution;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, KongLibraries};

use super::KongNode;
use super::version_answer::{Stamp, Stamped, VersionAnswer};

impl KongNode {
    /// The cached dialect. Before the first detection, it is that of the newest Kong.
    pub fn dialect(&self) -> Dialect {
        self.version_answer
            .lock()
            .as_ref()
            .map_or_else(Dialect::default, |answer| answer.dialect.clone())
    }

    /// The dialect of this Kong. Runs `kong version` if the last answer is no longer valid.
    ///
    /// # Errors
    /// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`,
    /// `KONG_VERSION_UNSUPPORTED`.
    pub async fn detect_version(&self) -> Result<Dialect, Failure> {
        if let Some(answer) = &*self.version_answer.lock()
            && answer.stamp == Some(self.stamp(&answer.installation))
        {
            return Ok(answer.dialect.clone());
        }
        self.redetect_version().await
    }

    /// As [`Self::detect_version`], but always runs the command.
    pub async fn redetect_version(&self) -> Result<Dialect, Failure> {
        let installation = Installation::of(&self.config.bin);
        let stamp = self.stamp(&installation);
        let dialect = self
            .run_version()
            .await
            .inspect_err(|_| self.invalidate_version())?;

        let mut answer = VersionAnswer::incomplete(installation, dialect);
        self.add_distribution(&mut answer, stamp).await;
        answer.stamp = Some(stamp);

        let dialect = answer.dialect.clone();
        *self.version_answer.lock() = Some(answer);
        Ok(dialect)
    }

    /// Completes a new answer. Asks Kong for its distribution only if the cached one is out of
    /// date.
    async fn add_distribution(&self, answer: &mut VersionAnswer, stamp: Stamp) {
        // Begin with the cached distribution, so that it stays if the query for a newer one fails.
        if let Some(previous) = &*self.version_answer.lock()
            && previous.dialect.version == answer.dialect.version
        {
            answer.distribution.clone_from(&previous.distribution);
            answer.shipped.clone_from(&previous.shipped);
        }
        let cached_for = answer.distribution.as_ref().map(|cached| cached.stamp);
        if cached_for != Some(stamp.files)
            && let Some(value) = self.query_distribution(&answer.dialect).await
        {
            answer.distribution = Some(Stamped {
                stamp: stamp.files,
                value,
            });
            // The shipped modules were found with the former search path.
            answer.shipped = None;
        }
        if let Some(distribution) = &answer.distribution {
            distribution.value.apply_to(&mut answer.dialect);
        }
    }

    /// Makes the next detection ask Kong again. Until then, the last dialect stays in use.
    fn invalidate_version(&self) {
        if let Some(answer) = &mut *self.version_answer.lock() {
            answer.stamp = None;
        }
    }

    async fn query_distribution(&self, dialect: &Dialect) -> Option<Distribution> {
        let cli = self.plain_cli();
        Distribution::ask(&cli, self.prefix(), dialect, self.limits.command).await
    }

    /// Fills the cache by asking for the version and the distribution concurrently, and calls
    /// `on_version` as soon as the version is known. Ignores errors.
    pub async fn warm_up(&self, on_version: impl FnOnce()) {
        let installation = Installation::of(&self.config.bin);
        // The version is not known yet, so ask for the distribution as if Kong were the newest.
        let newest = Dialect::default();
        let stamp = self.stamp(&installation);
        let cache_version = async {
            let Ok(dialect) = self.run_version().await else {
                return;
            };
            // `dialect()` returns this version at once, but `detect_version` does not reuse it yet.
            *self.version_answer.lock() = Some(VersionAnswer::incomplete(installation, dialect));
            on_version();
        };
        let ((), distribution) = tokio::join!(cache_version, self.query_distribution(&newest));

        // The cached answer gets its stamp, and so becomes valid, only if both commands succeeded.
        if let (Some(answer), Some(distribution)) = (&mut *self.version_answer.lock(), distribution)
        {
            distribution.apply_to(&mut answer.dialect);
            answer.stamp = Some(stamp);
            answer.distribution = Some(Stamped {
                stamp: stamp.files,
                value: distribution,
            });
        }
    }

    /// Runs `kong version` and nothing else, without the cache.
    ///
    /// # Errors
    /// Those of running Kong; `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub async fn run_version(&self) -> Result<Dialect, Failure> {
        let cli = self.plain_cli();
        let output = cli
            .run(&["version"], &Environment::new(), self.limits.command)
            .await?;
        if !output.succeeded() {
            let message = format!(
                "`kong version` failed, so Kong's version is unknown: {}",
                output.failure_reason()
            );
            return Err(Failure::new(Code::KONG_NOT_RUNNABLE, message));
        }
        Dialect::of(output.stdout.expose())
    }

    /// When Kong's files were installed or last replaced.
    pub fn installed_at(&self) -> SystemTime {
        self.version_answer
            .lock()
            .as_ref()
            .map_or(SystemTime::UNIX_EPOCH, |answer| {
                answer.installation.changed_at()
            })
    }

    /// A number that changes with Kong's files, and with the rocks in its tree.
    pub fn installation_stamp(&self) -> u64 {
        let cache = self.version_answer.lock();
        cache.as_ref().map_or(0, |answer| {
            answer.installation.stamp() ^ answer.installation.rocks_stamp()
        })
    }

    /// The rocks and modules that Kong ships. Reads them again only after its tree changed.
    pub fn shipped(&self) -> Arc<KongLibraries> {
        let Some(answer) = &mut *self.version_answer.lock() else {
            return Arc::default();
        };
        let stamp = answer.installation.rocks_stamp();
        if let Some(cached) = &answer.shipped
            && cached.stamp == stamp
        {
            return cached.value.clone();
        }

        let search_path = match &answer.distribution {
            Some(distribution) => distribution.value.search_path.as_slice(),
            None => &[],
        };
        let shipped = Arc::new(answer.installation.shipped(&answer.dialect, search_path));
        answer.shipped = Some(Stamped {
            stamp,
            value: shipped.clone(),
        });
        shipped
    }

    fn stamp(&self, installation: &Installation) -> Stamp {
        Stamp {
            files: installation.stamp(),
            master: ProcessTree::of(self.prefix()).map(|tree| tree.master),
        }
    }
}
