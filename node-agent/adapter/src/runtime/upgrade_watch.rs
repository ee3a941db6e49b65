//! Notices that a package upgrade has replaced Kong on the disk, while the former version still
//! runs, and warns about it. `upgrade.rs` tests whether the new Kong would start.

use std::fmt;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::process::{self, ProcessId, ProcessTree};
use kctl_kong::scratch::preflight::is_inconclusive;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::KongObservation;

use crate::node::KongNode;

/// A Kong on the disk that may not be the running one.
#[derive(Clone, Debug)]
pub(super) struct Upgrade {
    /// Without an Admin API, it is known only if the agent saw the workers before the upgrade.
    running: Option<KongVersion>,
    pub on_disk: KongVersion,
    pub start: StartTest,
}

/// The result of the last test of the Kong on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StartTest {
    Untested,
    Works,
    Fails(Failure),
}

/// A process of the running Kong at the previous observation.
#[derive(Clone, Copy, Debug)]
struct SeenProcess {
    /// The oldest serving worker, or the master if there was none.
    id: ProcessId,
    /// The version that the process runs, if that is known.
    version: Option<KongVersion>,
}

impl SeenProcess {
    /// Whether the process is still the master or a serving worker. It need not be the oldest
    /// worker any more, because an older one may have taken longer to start.
    fn is_in_service(self, tree: &ProcessTree) -> bool {
        self.id == tree.master || tree.serving().any(|worker| worker == self.id)
    }
}

#[derive(Debug, Default)]
pub(crate) struct UpgradeWatch {
    last_seen: Option<SeenProcess>,
    pub(super) upgrade: Option<Upgrade>,
}

impl UpgradeWatch {
    /// Compares the running Kong with the one on the disk, and adds a warning to `observation`.
    ///
    /// With `may_report_guess`, an `observation` without a version gets the inferred one, or else
    /// the one on the disk. That is for a Kong without an Admin API, not for one whose API fails.
    pub fn observe(
        &mut self,
        node: &KongNode,
        tree: Option<&ProcessTree>,
        on_disk: Option<KongVersion>,
        may_report_guess: bool,
        observation: &mut KongObservation,
    ) {
        let former_upgrade = self.upgrade.take();
        let (Some(tree), Some(on_disk)) = (tree, on_disk) else {
            return;
        };

        // Find the running version: from the Admin API, or else from the age of the processes.
        let reported = KongVersion::parse(&observation.facts.version).ok();
        let running = reported.or_else(|| self.infer_running_version(node, tree, on_disk));
        let oldest_worker = tree.serving().min_by_key(|worker| worker.started);
        self.last_seen = Some(SeenProcess {
            id: oldest_worker.unwrap_or(tree.master),
            version: running,
        });
        if reported.is_none() && may_report_guess {
            observation.facts.version = running.unwrap_or(on_disk).to_string();
        }

        // An unknown running version counts as different, so that the Kong on the disk is tested.
        if running != Some(on_disk) {
            let start = match former_upgrade {
                Some(former) if former.on_disk == on_disk => former.start,
                _ => StartTest::Untested,
            };
            let upgrade = self.upgrade.insert(Upgrade {
                running,
                on_disk,
                start,
            });
            observation.warnings.extend(upgrade.warning());
        }
    }

    fn infer_running_version(
        &self,
        node: &KongNode,
        tree: &ProcessTree,
        on_disk: KongVersion,
    ) -> Option<KongVersion> {
        // The same processes still run the same version.
        if let Some(seen) = self.last_seen
            && seen.is_in_service(tree)
        {
            return seen.version;
        }
        let installed_at = process::ticks_of(node.installed_at());
        (installed_at <= tree.master.started).then_some(on_disk)
    }

    /// Keeps the result, unless the disk has got another version during the test.
    pub(super) fn record_test(&mut self, tested_version: KongVersion, start: StartTest) {
        if let Some(upgrade) = &mut self.upgrade
            && upgrade.on_disk == tested_version
        {
            upgrade.start = start;
        }
    }

    /// Rewords the error that a reload would change other settings, if an upgrade of Kong is the
    /// cause. The original message advises a reload, which would switch to the new version.
    pub fn explain(&self, failure: Failure) -> Failure {
        if failure.code != Code::EFFECTIVE_CONFIG_DIFFERS {
            return failure;
        }
        let Some(upgrade) = &self.upgrade else {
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
    fn warning(&self) -> Option<Failure> {
        let (code, outlook) = match &self.start {
            StartTest::Works => return None,
            // The running version is unknown, so there may be no upgrade at all.
            StartTest::Untested if self.running.is_none() => return None,
            StartTest::Untested => (
                Code::VERSION_SKEW,
                "the agent is testing whether it starts".to_owned(),
            ),
            StartTest::Fails(Failure { code, message, .. }) if is_inconclusive(code) => (
                Code::VERSION_SKEW,
                format!("the agent cannot test whether it starts: {message}"),
            ),
            StartTest::Fails(Failure { code, message, .. }) => {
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

#[cfg(test)]
mod tests {
    use kctl_host::rights::Rights;
    use kctl_kong::process::Worker;

    use super::*;

    #[test]
    fn a_seen_worker_tells_the_version_until_it_drains() {
        let [master, older, younger] = [1, 2, 3].map(|pid| ProcessId {
            pid,
            started: pid.unsigned_abs().into(),
        });
        let workers = [older, younger].map(|id| Worker {
            id,
            draining: false,
        });
        let mut tree = ProcessTree {
            master,
            rights: Rights::own(),
            stopped: false,
            workers: workers.into(),
            starting: 0,
        };
        // The younger worker was the first to finish its start.
        let seen = SeenProcess {
            id: younger,
            version: None,
        };
        assert!(seen.is_in_service(&tree));

        tree.workers[1].draining = true;
        assert!(!seen.is_in_service(&tree));
    }
}
