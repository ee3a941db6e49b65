//! Notices that a package upgrade has replaced Kong on the disk, while the former version still
//! runs, and warns about it. `upgrade.rs` tests whether the new Kong would start.
//!
//! The Admin API tells the running version. Without its answer, the agent infers the version from
//! Kong's processes: a process keeps the version with which it started.

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong::process::{self, ProcessId, ProcessTree};
use kctl_kong::scratch::preflight::is_inconclusive;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::KongObservation;

use crate::node::KongNode;

/// The Kong on the disk differs from the running one, or the running version is unknown.
#[derive(Clone, Debug)]
pub(super) struct Upgrade {
    /// `None` if Kong has not told its version, and the agent cannot infer it.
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
    /// A serving worker, because a reload may load another version under the same master. It is the
    /// master only if there was no such worker.
    id: ProcessId,
    /// The version that the process runs, if that is known.
    version: Option<KongVersion>,
}

impl SeenProcess {
    /// Whether the process is still the master, or a worker that takes new connections.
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
    /// `tree` is `None` while Kong is down, and `on_disk` if `kong version` has failed.
    ///
    /// If a running Kong has not told its version, returns the best guess at it.
    pub fn observe(
        &mut self,
        node: &KongNode,
        tree: Option<&ProcessTree>,
        on_disk: Option<KongVersion>,
        observation: &mut KongObservation,
    ) -> Option<KongVersion> {
        let (Some(tree), Some(on_disk)) = (tree, on_disk) else {
            self.upgrade = None;
            return None;
        };

        let from_admin_api = KongVersion::parse(&observation.facts.version).ok();
        let running = from_admin_api.or_else(|| self.infer_running_version(node, tree, on_disk));
        let oldest_worker = tree.serving().min_by_key(|worker| worker.started);
        self.last_seen = Some(SeenProcess {
            id: oldest_worker.unwrap_or(tree.master),
            version: running,
        });

        self.record_versions(running, on_disk);
        let warning = self.upgrade.as_ref().and_then(Upgrade::warning);
        observation.warnings.extend(warning);
        from_admin_api.is_none().then(|| running.unwrap_or(on_disk))
    }

    fn record_versions(&mut self, running: Option<KongVersion>, on_disk: KongVersion) {
        // A test's result holds as long as the disk has the same version.
        let start = match self.upgrade.take() {
            Some(former) if former.on_disk == on_disk => former.start,
            _ => StartTest::Untested,
        };
        // An unknown running version counts as different, so that the Kong on the disk is tested.
        self.upgrade = (running != Some(on_disk)).then_some(Upgrade {
            running,
            on_disk,
            start,
        });
    }

    fn infer_running_version(
        &self,
        node: &KongNode,
        tree: &ProcessTree,
        on_disk: KongVersion,
    ) -> Option<KongVersion> {
        if let Some(seen) = self.last_seen
            && seen.is_in_service(tree)
        {
            return seen.version;
        }
        // A master that started after the installation runs the installed version.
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

    /// Rewords `EFFECTIVE_CONFIG_DIFFERS` ("a reload would change other settings") during an
    /// upgrade. Its usual message advises a reload, which would switch to the new version.
    pub fn explain(&self, mut failure: Failure) -> Failure {
        if let Some(upgrade) = &self.upgrade
            && failure.code == Code::EFFECTIVE_CONFIG_DIFFERS
        {
            failure.message = upgrade.describe(
                "a reload would switch to it; \
                 put the running version back, or stop Kong and try again",
            );
        }
        failure
    }
}

impl Upgrade {
    /// A message about the upgrade that ends with `outlook`.
    fn describe(&self, outlook: &str) -> String {
        let on_disk = self.on_disk;
        let running = self
            .running
            .map_or("Kong".to_owned(), |version| version.to_string());
        format!("Kong {on_disk} has replaced the running {running} on the disk, and {outlook}")
    }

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
            StartTest::Fails(Failure { code, message, .. }) if *code == Code::CONF_REFUSED => (
                Code::RESTART_WOULD_FAIL,
                format!("would not start with this node's settings: {message}"),
            ),
            StartTest::Fails(Failure { message, .. }) => (
                Code::RESTART_WOULD_FAIL,
                format!("would not start with this node's plugins: {message}"),
            ),
        };
        let warning = Failure::new(code, self.describe(&outlook));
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
