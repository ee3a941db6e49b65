//! What the adapter keeps in memory between changes of Kong's plugins. Code outside the module
//! `changes` can only wait for a change, and read the number of reloads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use kctl_kong::process::ProcessId;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::server_groups::ServerGroups;

#[derive(Debug, Default)]
pub(crate) struct ChangeState {
    /// Allows one change at a time.
    change_lock: tokio::sync::Mutex<()>,
    /// Ends a change's wait for its *proof*, the check that the new workers run the plugins.
    proof_given_up: Notify,
    /// The last `nginx -t`, if it passed. A change that follows soon need not repeat it.
    passed_nginx_test: Mutex<Option<PassedTest>>,
    reloads: AtomicU64,
    migration_facts: Mutex<MigrationFacts>,
    /// The releases for which the last preflight has found no late default.
    with_checked_defaults: Mutex<BTreeMap<PluginName, Digest>>,
    /// Which plugin servers were moved into the control groups (cgroups) of Kong's master.
    server_groups: Mutex<ServerGroups>,
}

/// A successful `nginx -t`. It counts only while `master` and `prepared_at` stay the same.
#[derive(Debug)]
pub(crate) struct PassedTest {
    pub started_at: Instant,
    pub master: ProcessId,
    /// When `kong prepare` wrote the tested files.
    pub prepared_at: SystemTime,
}

/// What earlier changes found out about the plugins' database migrations.
#[derive(Debug, Default)]
pub(crate) struct MigrationFacts {
    /// The fully migrated release that each plugin had before its last change. A rollback to it
    /// does not ask the database.
    pub rollback_targets: BTreeMap<PluginName, Digest>,
    /// When and why the last `kong migrations finish` failed.
    pub finish_failure: Option<(Instant, Failure)>,
}

impl ChangeState {
    /// Waits for the change in progress, and keeps other changes out until the guard is dropped.
    pub(crate) async fn lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.change_lock.lock().await
    }

    /// As [`Self::lock`], but returns `None` while a change is in progress.
    pub(crate) fn try_lock(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.change_lock.try_lock().ok()
    }

    /// Reloads and restarts since the agent started.
    pub(crate) fn reload_count(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed)
    }

    pub(crate) fn count_reload(&self) {
        self.reloads.fetch_add(1, Ordering::Relaxed);
    }

    /// Wakes a change that waits for the check of its new workers, so that it rolls back.
    pub(crate) fn give_up_proof(&self) {
        self.proof_given_up.notify_waiters();
    }

    /// Completes at the first [`Self::give_up_proof`] after this call.
    pub(crate) fn proof_given_up(&self) -> Notified<'_> {
        self.proof_given_up.notified()
    }

    /// `None` records that the test failed.
    pub(crate) fn record_nginx_test(&self, test: Option<PassedTest>) {
        *self.passed_nginx_test.lock() = test;
    }

    pub(crate) fn take_passed_nginx_test(&self) -> Option<PassedTest> {
        self.passed_nginx_test.lock().take()
    }

    pub(crate) fn migration_facts(&self) -> MutexGuard<'_, MigrationFacts> {
        self.migration_facts.lock()
    }

    pub(crate) fn with_checked_defaults(&self) -> MutexGuard<'_, BTreeMap<PluginName, Digest>> {
        self.with_checked_defaults.lock()
    }

    pub(crate) fn server_groups(&self) -> MutexGuard<'_, ServerGroups> {
        self.server_groups.lock()
    }
}
