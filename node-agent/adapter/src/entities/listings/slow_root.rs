//! Decides when an observation may reuse Kong's answer to `GET /`, the [`AdminRoot`], on a node
//! where no hash shows whether the configuration has changed.
//!
//! Kong reads all plugin entities from its database for that answer. With thousands of them, asking
//! once a second would keep a worker from its clients for a fifth of the time. While the workers
//! stay the same, only the list of plugins in use can change. The check before a reload and the
//! proof after it always ask Kong.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::VecDeque;
use std::time::Duration;

use kctl_kong::admin_api::AdminRoot;
use kctl_kong::process::ProcessId;
use tokio::time::Instant;

/// Kong needs about this long for a thousand entities.
const SLOW_ANSWER: Duration = Duration::from_millis(50);
/// The fastest of so many answers counts, because a busy machine delays single ones.
const COMPARED_ANSWERS: usize = 8;
/// An answer is reused for this many times its duration, so asking takes 2 % of a worker's time.
const AGE_PER_DURATION: u32 = 50;
const MAX_AGE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Answer {
    pub root: AdminRoot,
    pub workers: Vec<ProcessId>,
    pub asked_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct SlowRoot {
    last: Option<Answer>,
    /// How long the latest answers took, oldest first.
    durations: VecDeque<Duration>,
}

impl SlowRoot {
    pub fn record(&mut self, answer: Answer, now: Instant) {
        if self.durations.len() == COMPARED_ANSWERS {
            self.durations.pop_front();
        }
        self.durations.push_back(now - answer.asked_at);
        self.last = Some(answer);
    }

    /// Returns `None` if Kong has to be asked.
    pub fn recall(&self, workers: &[ProcessId], now: Instant) -> Option<AdminRoot> {
        let last = self.last.as_ref()?;
        let is_valid = last.workers == workers && now - last.asked_at < self.find_max_age()?;
        is_valid.then(|| last.root.clone())
    }

    /// For how long an answer may be reused; `None` unless all recent answers were slow.
    fn find_max_age(&self) -> Option<Duration> {
        let fastest = *self.durations.iter().min()?;
        let is_always_slow = self.durations.len() == COMPARED_ANSWERS && fastest >= SLOW_ANSWER;
        is_always_slow.then(|| MAX_AGE.min(fastest * AGE_PER_DURATION))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKER: ProcessId = ProcessId { pid: 7, started: 1 };

    fn record_answers(durations_ms: &[u64], asked_at: Instant) -> SlowRoot {
        let mut cache = SlowRoot::default();
        for ms in durations_ms {
            let answer = Answer {
                root: AdminRoot::default(),
                workers: vec![WORKER],
                asked_at,
            };
            cache.record(answer, asked_at + Duration::from_millis(*ms));
        }
        cache
    }

    #[test]
    fn a_slow_answer_is_reused_for_a_while_but_not_after_a_reload() {
        let start = Instant::now();
        let cache = record_answers(&[200; COMPARED_ANSWERS], start);
        let after = |seconds| start + Duration::from_secs(seconds);
        assert!(cache.recall(&[WORKER], after(9)).is_some());
        assert!(cache.recall(&[WORKER], after(10)).is_none());

        let new_worker = ProcessId { pid: 8, ..WORKER };
        assert!(cache.recall(&[new_worker], after(1)).is_none());
    }

    #[test]
    fn a_small_gateway_on_a_busy_machine_is_always_asked() {
        let start = Instant::now();
        for durations_ms in [&[900, 900][..], &[900, 5, 900, 900, 900, 900, 900, 900]] {
            let cache = record_answers(durations_ms, start);
            assert!(cache.recall(&[WORKER], start).is_none());
        }
    }
}
