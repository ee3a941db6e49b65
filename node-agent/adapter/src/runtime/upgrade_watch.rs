//! What is known about an upgrade of Kong itself, and the warnings about it.
//!
//! A package upgrade replaces Kong on the disk, but leaves the running one alone. `upgrade.rs`
//! notices that, and tests whether the new Kong would start. The result is the *verdict*.

use std::fmt;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::process::{ProcessId, ProcessTree};
use kctl_kong::scratch::preflight::is_inconclusive;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

/// A Kong on the disk that may not be the running one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Upgrade {
    /// Without an Admin API, it is known only if the agent saw the workers before the upgrade.
    pub running: Option<KongVersion>,
    pub on_disk: KongVersion,
}

/// A process of the running Kong at the previous observation.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeenProcess {
    /// The oldest serving worker, or the master if there was none.
    pub id: ProcessId,
    /// The version that the process runs, if that is known.
    pub version: Option<KongVersion>,
}

impl SeenProcess {
    /// Whether the process is still the master or a serving worker. It need not be the oldest
    /// worker any more, because an older one may have taken longer to start.
    pub fn is_in_service(self, tree: &ProcessTree) -> bool {
        self.id == tree.master || tree.serving().any(|worker| worker == self.id)
    }
}

#[derive(Debug, Default)]
pub(super) struct UpgradeWatch {
    pub last_seen: Option<SeenProcess>,
    pub upgrade: Option<Upgrade>,
    /// The result of the last test of `upgrade`.
    pub verdict: Option<Result<(), Failure>>,
}

impl UpgradeWatch {
    /// Discards the verdict if the disk now has another version than the tested one.
    pub fn set_upgrade(&mut self, upgrade: Option<Upgrade>) {
        let previous_target = self.target();
        self.upgrade = upgrade;
        if self.target() != previous_target {
            self.verdict = None;
        }
    }

    /// Keeps the verdict, unless the disk has got another version during the test.
    pub fn record_verdict(&mut self, tested_version: KongVersion, verdict: Result<(), Failure>) {
        if self.target() == Some(tested_version) {
            self.verdict = Some(verdict);
        }
    }

    fn target(&self) -> Option<KongVersion> {
        self.upgrade.map(|upgrade| upgrade.on_disk)
    }

    /// Rewords the error that a reload would change other settings, if an upgrade of Kong is the
    /// cause. The original message advises a reload, which would switch to the new version.
    pub fn explain(&self, failure: Failure) -> Failure {
        if failure.code != Code::EFFECTIVE_CONFIG_DIFFERS {
            return failure;
        }
        let Some(upgrade) = self.upgrade else {
            return failure;
        };
        let message = format!(
            "{upgrade}, and a reload would switch to it; \
             put the running version back, or stop Kong and try again"
        );
        Failure { message, ..failure }
    }
}

/// The beginning of every warning. `kctl status` before 0.4.0 takes the version from its second
/// word.
impl fmt::Display for Upgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let running = self
            .running
            .map_or("Kong".to_owned(), |version| version.to_string());
        write!(
            f,
            "Kong {} has replaced the running {running} on the disk",
            self.on_disk
        )
    }
}

impl Upgrade {
    /// The warning after this verdict, or before the first one.
    pub fn warning(self, verdict: Option<&Result<(), Failure>>) -> Option<Failure> {
        let (code, outlook) = match verdict {
            Some(Ok(())) => return None,
            // The running version is unknown, so there may be no upgrade at all.
            None if self.running.is_none() => return None,
            None => (
                Code::VERSION_SKEW,
                "the agent is testing whether it starts".to_owned(),
            ),
            Some(Err(Failure { code, message, .. })) if is_inconclusive(code) => (
                Code::VERSION_SKEW,
                format!("the agent cannot test whether it starts: {message}"),
            ),
            Some(Err(Failure { code, message, .. })) => {
                let cause = if *code == Code::CONF_REFUSED {
                    "settings"
                } else {
                    "plugins"
                };
                (
                    Code::RESTART_WOULD_FAIL,
                    format!("would not start with this node's {cause}: {message}"),
                )
            }
        };
        let warning = Failure::new(code, format!("{self}, and {outlook}"));
        Some(warning.with_kong_on_disk(self.on_disk.to_string()))
    }
}
