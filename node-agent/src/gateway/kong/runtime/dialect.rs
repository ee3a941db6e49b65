//! Finds out which Kong the node has, and again after its files or the master changed.

use std::sync::Arc;
use std::time::SystemTime;

use kctl_conf_editor::dialect::Dialect;
use kctl_shared::codes::Code;
use kctl_shared::spec::{Failure, Shipped};

use crate::gateway::conf::effective::Environment;
use crate::gateway::installation::Installation;
use crate::gateway::installation::distribution::Distribution;
use crate::gateway::kong::Kong;
use crate::gateway::process::{ProcessId, ProcessTree};

/// Identifies the files and the master that an answer is about.
type Stamp = (u64, Option<ProcessId>);

/// The answer of `kong version`, with the stamp for which it is valid.
#[derive(Debug)]
pub(crate) struct Answer {
    installation: Installation,
    /// `None` after a later `kong version` failed.
    stamp: Option<Stamp>,
    dialect: Dialect,
    /// With the stamp of the files that gave it.
    distribution: Option<(u64, Distribution)>,
    /// With the stamp of the manifests that it was read from.
    shipped: Option<(u64, Arc<Shipped>)>,
}

impl Kong {
    /// The last dialect that was found; the newest one before the first answer.
    pub(crate) fn dialect(&self) -> Dialect {
        self.known
            .lock()
            .as_ref()
            .map_or_else(Dialect::default, |answer| answer.dialect.clone())
    }

    /// The dialect of this Kong. Runs `kong version` if the last answer is no longer valid.
    ///
    /// # Errors
    /// `KONG_NOT_FOUND`, `KONG_NOT_RUNNABLE`, `KONG_HANGS`, `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub(crate) async fn ask_version(&self) -> Result<Dialect, Failure> {
        if let Some(answer) = &*self.known.lock()
            && answer.stamp == Some(self.stamp(&answer.installation))
        {
            return Ok(answer.dialect.clone());
        }
        self.ask_version_again().await
    }

    /// As [`Self::ask_version`], but always runs the command.
    pub(super) async fn ask_version_again(&self) -> Result<Dialect, Failure> {
        let installation = Installation::of(&self.config.bin);
        let stamp = self.stamp(&installation);
        let outdate = |_: &Failure| {
            self.known
                .lock()
                .iter_mut()
                .for_each(|answer| answer.stamp = None)
        };
        let mut dialect = self.run_version().await.inspect_err(outdate)?;

        // The second question costs more, and its answer changes only with Kong's files.
        let (mut distribution, mut shipped) = match &*self.known.lock() {
            Some(before) if before.dialect.version == dialect.version => {
                (before.distribution.clone(), before.shipped.clone())
            }
            _ => (None, None),
        };
        if distribution
            .as_ref()
            .is_none_or(|(files, _)| *files != stamp.0)
            && let Some(new) = Distribution::ask(
                &self.plain_cli(),
                self.prefix(),
                &dialect,
                self.limits.command,
            )
            .await
        {
            (distribution, shipped) = (Some((stamp.0, new)), None);
        }
        if let Some((_, distribution)) = &distribution {
            dialect.bundled = distribution.bundled.clone();
        }

        *self.known.lock() = Some(Answer {
            installation,
            stamp: Some(stamp),
            dialect: dialect.clone(),
            distribution,
            shipped,
        });
        Ok(dialect)
    }

    /// Asks Kong all its first questions at once, for an agent that a person waits for. With `for_change`, it also begins to
    /// render the settings, as the first change would. Errors show when the agent asks again.
    pub async fn warm_up(self: &Arc<Self>, for_change: bool) {
        let installation = Installation::of(&self.config.bin);
        let newest = Dialect::default();
        let stamp = self.stamp(&installation);
        let version = async {
            let dialect = self.run_version().await.ok()?;
            *self.known.lock() = Some(Answer {
                installation,
                stamp: None,
                dialect,
                distribution: None,
                shipped: None,
            });
            let kong = self.clone();
            for_change.then(|| tokio::spawn(async move { kong.render_ahead().await }))
        };
        let cli = self.plain_cli();
        let (_, distribution) = tokio::join!(
            version,
            Distribution::ask(&cli, self.prefix(), &newest, self.limits.command)
        );

        if let (Some(answer), Some(distribution)) = (&mut *self.known.lock(), distribution) {
            answer.dialect.bundled = distribution.bundled.clone();
            (answer.stamp, answer.distribution) = (Some(stamp), Some((stamp.0, distribution)));
        }
    }

    async fn run_version(&self) -> Result<Dialect, Failure> {
        let cli = self.plain_cli();
        let ended = cli
            .run(&["version"], &Environment::new(), self.limits.command)
            .await?;
        if !ended.succeeded() {
            let message = format!(
                "`kong version` failed, so Kong's version is unknown: {}",
                ended.quoted()
            );
            return Err(Failure::new(Code::KONG_NOT_RUNNABLE, message));
        }
        Dialect::of(&ended.stdout)
    }

    /// When the files of the Kong of the last answer came onto the disk.
    pub(crate) fn installed_at(&self) -> SystemTime {
        self.known
            .lock()
            .as_ref()
            .map_or(SystemTime::UNIX_EPOCH, |answer| {
                answer.installation.changed()
            })
    }

    /// A number that changes with these files, and with the rocks in their tree.
    pub(super) fn installation_stamp(&self) -> u64 {
        let known = self.known.lock();
        known.as_ref().map_or(0, |answer| {
            answer.installation.stamp() ^ answer.installation.rocks_stamp()
        })
    }

    /// What the Kong of the last answer ships. Reads it again only after its tree changed.
    pub(super) fn shipped(&self) -> Arc<Shipped> {
        let Some(Answer {
            installation,
            dialect,
            distribution,
            shipped,
            ..
        }) = &mut *self.known.lock()
        else {
            return Arc::default();
        };
        let stamp = installation.rocks_stamp();
        let search_path = distribution
            .as_ref()
            .map_or(&[][..], |(_, known)| &known.search_path);
        shipped.take_if(|(read, _)| *read != stamp);
        shipped
            .get_or_insert_with(|| (stamp, installation.shipped(dialect, search_path).into()))
            .1
            .clone()
    }

    fn stamp(&self, installation: &Installation) -> Stamp {
        (
            installation.stamp(),
            ProcessTree::of(self.prefix()).map(|tree| tree.master),
        )
    }
}
