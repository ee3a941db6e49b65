//! Knows which releases each of Kong's workers runs, so that an error or a crash counts for the right one.
#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_shared::digest::Digest;
use kctl_shared::time::Timestamp;

use crate::gateway::TrafficSample;

/// Workers that appear within so many milliseconds after a crash or a reload belong to it.
const SAME_CAUSE_MS: u64 = 3_000;

/// By the name of the plugin.
pub type Releases = Arc<BTreeMap<String, Digest>>;

#[derive(Debug, Default)]
pub struct Workers {
    /// What the serving workers run, as far as that is known.
    pub running: Releases,
    /// What the workers of the reload in progress will run.
    pub coming: Option<Releases>,
    serving: BTreeSet<i32>,
    /// With what they run, and when they were last seen.
    replaced: BTreeMap<i32, (Releases, Timestamp)>,
    crashed_at: Option<Timestamp>,
    reloaded_at: Option<Timestamp>,
}

impl Workers {
    /// Returns whether the workers of a reload have taken over.
    pub fn observe(&mut self, sample: &TrafficSample, now: Timestamp) -> bool {
        let crashed = sample.crashes.iter().map(|crash| crash.pid);
        let mut present: BTreeSet<_> = sample
            .serving
            .iter()
            .copied()
            .chain(crashed.clone())
            .collect();
        let is_new = |pid: &i32| {
            !(self.serving.contains(pid)
                || sample.predecessors.contains(pid)
                || self.was_replaced(*pid))
        };
        let is_recent = |at: Option<Timestamp>| at.is_some_and(|at| now.since(at) < SAME_CAUSE_MS);
        let is_explained =
            !sample.crashes.is_empty() || is_recent(self.crashed_at.max(self.reloaded_at));
        let is_reload = present.iter().any(is_new)
            && (self.coming.is_some() || !(is_explained || sample.past.is_some()));

        if is_reload {
            let predecessors = sample
                .predecessors
                .iter()
                .filter(|pid| self.coming.is_some() && !self.was_replaced(**pid));
            let mut former: BTreeSet<_> =
                self.serving.iter().chain(predecessors).copied().collect();
            // While workers crash, one of them may come and go between two samples.
            former.extend(crashed.filter(|_| is_recent(self.crashed_at)));
            self.replaced.extend(
                former
                    .into_iter()
                    .map(|pid| (pid, (self.running.clone(), now))),
            );
            self.running = self.coming.take().unwrap_or_else(|| self.running.clone());
            self.reloaded_at = Some(now);
        }
        if !sample.crashes.is_empty() {
            self.crashed_at = Some(now);
        }
        present.retain(|pid| !self.was_replaced(*pid));
        self.serving = present;

        // The system reuses pids, so a worker is forgotten once its last lines are read.
        self.replaced.retain(|pid, (_, seen)| {
            if sample.draining.contains(pid) || sample.serving.contains(pid) {
                *seen = now;
            }
            now.since(*seen) < SAME_CAUSE_MS
        });
        is_reload
    }

    pub fn serves(&self, pid: i32) -> bool {
        self.serving.contains(&pid)
    }

    /// `None` for a process that was never seen as a worker.
    pub fn releases_of(&self, pid: i32) -> Option<&Releases> {
        let former = || self.replaced.get(&pid).map(|(releases, _)| releases);
        self.serves(pid).then_some(&self.running).or_else(former)
    }

    fn was_replaced(&self, pid: i32) -> bool {
        self.replaced.contains_key(&pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::logs::error_log::Crash;

    fn sample(serving: i32, crashed: Option<i32>) -> TrafficSample {
        let crashes = Vec::from_iter(crashed.map(|pid| Crash {
            pid,
            how: "on signal 11".into(),
        }));
        TrafficSample {
            serving: [serving].into(),
            crashes,
            ..TrafficSample::default()
        }
    }

    #[test]
    fn a_crash_during_a_reload_counts_for_the_new_workers_unless_the_former_ones_were_crashing() {
        for (earlier_crash, counts) in [(None, true), (Some(1), false)] {
            let mut workers = Workers::default();
            workers.observe(&sample(2, earlier_crash), Timestamp(1_000));

            workers.coming = Some(Releases::default());
            assert!(workers.observe(&sample(4, Some(3)), Timestamp(1_500)));
            assert_eq!((workers.serves(3), workers.serves(4)), (counts, true));
        }
    }
}
