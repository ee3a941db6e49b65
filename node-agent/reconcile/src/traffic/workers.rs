//! Tracks which releases each of Kong's workers runs, so that an error or a crash counts for the
//! right one.
//!
//! A worker keeps the releases that it was forked with, also as an old worker that finishes its
//! requests after a reload. Each sample lists the pids of the workers, and a new pid means either a
//! reload or the replacement of a crashed worker.
//!
//! Before its own reloads, the agent sets [`Workers::next_releases`]. A reload by another program
//! has to be inferred.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::digest::Digest;
use kctl_protocol::time::Timestamp;

use crate::gateway::TrafficSample;

/// A new worker within this time after a crash or a reload is attributed to that event.
const SAME_CAUSE_MS: u64 = 3_000;
/// An old worker is remembered for this long after its exit, to attribute its last log lines.
const REMEMBER_EXITED_MS: u64 = 3_000;

/// The digest of each plugin's release, by the plugin's name.
pub type Releases = Arc<BTreeMap<String, Digest>>;

#[derive(Debug, Default)]
pub struct Workers {
    /// What the serving workers run, as far as that is known.
    pub current_releases: Releases,
    /// What the workers of the reload in progress will run.
    pub next_releases: Option<Releases>,
    /// The workers with `current_releases`, including those that crashed in the latest sample.
    serving: BTreeSet<i32>,
    old: BTreeMap<i32, OldWorker>,
    crashed_at: Option<Timestamp>,
    reloaded_at: Option<Timestamp>,
}

#[derive(Debug)]
struct OldWorker {
    releases: Releases,
    last_seen: Timestamp,
}

fn is_recent(event: Option<Timestamp>, now: Timestamp) -> bool {
    event.is_some_and(|at| now.since(at) < SAME_CAUSE_MS)
}

impl Workers {
    /// Updates the workers from a sample. Returns whether the sample shows a reload.
    pub fn update(&mut self, sample: &TrafficSample, now: Timestamp) -> bool {
        // A worker that has crashed since the last sample has served until then.
        let mut pids = sample.serving.clone();
        pids.extend(sample.crashes.iter().map(|crash| crash.pid));

        let has_new_worker = pids.iter().any(|pid| self.is_new(*pid, sample));
        let is_reload = has_new_worker && self.are_new_workers_from_reload(sample, now);
        if is_reload {
            self.record_reload(sample, now);
        }
        // Set `crashed_at` only now: `record_reload` must see just the crashes of earlier samples.
        if !sample.crashes.is_empty() {
            self.crashed_at = Some(now);
        }
        pids.retain(|pid| !self.is_old(*pid));
        self.serving = pids;

        self.forget_exited_workers(sample, now);
        is_reload
    }

    /// Forgets the old workers that have exited, because the system reuses their pids.
    fn forget_exited_workers(&mut self, sample: &TrafficSample, now: Timestamp) {
        self.old.retain(|pid, worker| {
            if sample.draining.contains(pid) || sample.serving.contains(pid) {
                worker.last_seen = now;
            }
            now.since(worker.last_seen) < REMEMBER_EXITED_MS
        });
    }

    fn is_new(&self, pid: i32, sample: &TrafficSample) -> bool {
        let is_tracked = self.is_serving(pid) || self.is_old(pid);
        let predates_agents_reload = sample.predecessors.contains(&pid);
        !is_tracked && !predates_agents_reload
    }

    /// New workers mean a reload if the agent has announced one, or if nothing else explains them.
    fn are_new_workers_from_reload(&self, sample: &TrafficSample, now: Timestamp) -> bool {
        if self.is_reload_announced() {
            return true;
        }
        // Only the first sample brings the history from Kong's logs.
        let is_first_sample = sample.history.is_some();
        let may_replace_crashed = !sample.crashes.is_empty() || is_recent(self.crashed_at, now);
        // The workers of one reload may appear over several samples.
        let may_be_from_last_reload = is_recent(self.reloaded_at, now);
        let has_other_cause = is_first_sample || may_replace_crashed || may_be_from_last_reload;
        !has_other_cause
    }

    fn is_reload_announced(&self) -> bool {
        self.next_releases.is_some()
    }

    /// Marks the workers so far as old, and switches to the announced releases.
    fn record_reload(&mut self, sample: &TrafficSample, now: Timestamp) {
        let mut former_pids = self.serving.clone();
        // `predecessors` are the workers that the agent listed just before its own reload. Some may
        // have started after the last sample, and so be missing from `serving`.
        if self.is_reload_announced() {
            let predecessors = sample.predecessors.iter();
            former_pids.extend(predecessors.filter(|pid| !self.is_old(**pid)));
        }
        // If the former workers were crashing already, blame them for this sample's crashes too.
        // One of them may have started and crashed between two samples, so its pid looks new.
        if is_recent(self.crashed_at, now) {
            former_pids.extend(sample.crashes.iter().map(|crash| crash.pid));
        }
        for pid in former_pids {
            let worker = OldWorker {
                releases: self.current_releases.clone(),
                last_seen: now,
            };
            self.old.insert(pid, worker);
        }

        if let Some(releases) = self.next_releases.take() {
            self.current_releases = releases;
        }
        self.reloaded_at = Some(now);
    }

    pub fn is_serving(&self, pid: i32) -> bool {
        self.serving.contains(&pid)
    }

    /// `None` for a process that was never seen as a worker.
    pub fn releases_of(&self, pid: i32) -> Option<&Releases> {
        if self.is_serving(pid) {
            return Some(&self.current_releases);
        }
        self.old.get(&pid).map(|worker| &worker.releases)
    }

    fn is_old(&self, pid: i32) -> bool {
        self.old.contains_key(&pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::Crash;

    fn sample(serving: i32, crashed: Option<i32>) -> TrafficSample {
        let crashes = Vec::from_iter(crashed.map(|pid| Crash {
            pid,
            cause: "on signal 11".into(),
        }));
        TrafficSample {
            serving: [serving].into(),
            crashes,
            ..TrafficSample::default()
        }
    }

    #[test]
    fn a_crash_during_a_reload_counts_for_the_new_workers_unless_the_former_ones_were_crashing() {
        const CRASHED_EARLIER: i32 = 1;
        const OLD_WORKER: i32 = 2;
        const CRASHED_IN_RELOAD: i32 = 3;
        const NEW_WORKER: i32 = 4;

        for earlier_crash in [None, Some(CRASHED_EARLIER)] {
            let mut workers = Workers::default();
            workers.update(&sample(OLD_WORKER, earlier_crash), Timestamp(1_000));

            // The agent announces a reload. The next sample has the crash of an unknown pid.
            workers.next_releases = Some(Releases::default());
            let after_reload = sample(NEW_WORKER, Some(CRASHED_IN_RELOAD));
            let is_reload = workers.update(&after_reload, Timestamp(1_500));
            assert!(is_reload);

            let counts_for_new_workers = workers.is_serving(CRASHED_IN_RELOAD);
            assert_eq!(counts_for_new_workers, earlier_crash.is_none());
            assert!(workers.is_serving(NEW_WORKER));
        }
    }
}
