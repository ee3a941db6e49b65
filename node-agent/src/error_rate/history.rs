//! Turns samples of Kong's counters into the answers before and since a reload.
//!
//! Times are milliseconds of any monotonic clock. Two consecutive samples give an interval. Only intervals that lie
//! completely before or after a reload count, so answers during the reload belong to neither side.
#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeSet, VecDeque};

use kctl_shared::response_counts::{ReloadCounts, ResponseCounts};
use kctl_shared::spec::Grant;

/// How far back "before a reload" reaches.
pub const BEFORE_MS: u64 = 60_000;
/// How many intervals are kept: one a second for [`BEFORE_MS`].
const PIECES: usize = 64;
/// Samples further apart are not compared, because the time of the answers is unknown: the agent was suspended, or Kong
/// did not answer.
const MAX_PIECE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug)]
struct SampleInterval {
    from: u64,
    to: u64,
    answers: ResponseCounts,
}

#[derive(Debug, Default)]
pub struct History {
    last: Option<(u64, ResponseCounts)>,
    pieces: VecDeque<SampleInterval>,
    reload: Option<Reload>,
}

#[derive(Debug)]
struct Reload {
    grants: BTreeSet<Grant>,
    /// Answers before the reload and their milliseconds; `None` if unknown.
    before: Option<(ResponseCounts, u64)>,
    /// `None` while the reload is in progress.
    done: Option<u64>,
    /// Answers since the reload; `None` until there are samples.
    since: Option<ResponseCounts>,
}

impl History {
    /// Adds a sample of Kong's counters, requested at `at`; `None` if Kong returned none. If counters went backwards,
    /// Kong was restarted after the last sample and counts from zero again.
    pub fn sample(&mut self, at: u64, counted: Option<ResponseCounts>) {
        if self.reload.as_ref().is_some_and(|r| r.done.is_none_or(|done| at < done)) {
            return;
        }
        let Some(now) = counted else {
            self.last = None;
            return;
        };
        let before = self.last.replace((at, now));
        let Some((from, was)) = before.filter(|(from, _)| *from < at && at - from <= MAX_PIECE_MS) else {
            return;
        };
        let answers = match (now.all.checked_sub(was.all), now.failed.checked_sub(was.failed)) {
            (Some(all), Some(failed)) if failed <= all => ResponseCounts { all, failed },
            _ => now,
        };
        if self.pieces.len() == PIECES {
            self.pieces.pop_front();
        }
        self.pieces.push_back(SampleInterval { from, to: at, answers });
        if let Some(reload) = &mut self.reload {
            *reload.since.get_or_insert_default() += answers;
        }
    }

    /// Kong is about to be reloaded for these grants.
    pub fn begin(&mut self, at: u64, grants: BTreeSet<Grant>) {
        let oldest = at.saturating_sub(BEFORE_MS);
        let mut before: Option<(ResponseCounts, u64)> = None;
        for piece in self.pieces.iter().filter(|p| p.from >= oldest && p.to <= at) {
            let (answers, ms) = before.get_or_insert_default();
            *answers += piece.answers;
            *ms += piece.to - piece.from;
        }
        self.last = None;
        self.reload = Some(Reload { grants, before, done: None, since: None });
    }

    /// The reload is over, whether it succeeded or not.
    pub fn done(&mut self, at: u64) {
        if let Some(reload) = &mut self.reload {
            reload.done.get_or_insert(at);
        }
    }

    /// No operation is interested in the last reload any more.
    pub fn rest(&mut self) {
        self.reload = self.reload.take().filter(|r| r.done.is_none());
    }

    /// The counts to report; `None` while either side of the reload is unknown.
    pub fn served(&self) -> Option<ReloadCounts> {
        let reload = self.reload.as_ref()?;
        let (before, before_ms) = reload.before?;
        Some(ReloadCounts { grants: reload.grants.clone(), before, before_ms, since: reload.since? })
    }
}

/// Smallest growth of a count that is reported, in requests.
const STEP: u64 = 5;

/// Whether `now` differs enough from the reported `told` for another report. A count has to grow by a quarter, so that
/// a busy node sends some dozens of reports during an operation and not one a second.
pub fn matters(told: Option<&ReloadCounts>, now: Option<&ReloadCounts>) -> bool {
    let (Some(told), Some(now)) = (told, now) else { return told != now };
    let grown = |was: u64, is: u64| is >= was.saturating_add((was / 4).max(STEP));
    (&told.grants, told.before) != (&now.grants, now.before)
        || grown(told.since.all, now.since.all)
        || grown(told.since.failed, now.since.failed)
}

#[cfg(test)]
mod tests;
