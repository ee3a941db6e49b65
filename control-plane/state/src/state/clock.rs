//! Relates the cluster's clock to wall clocks.
//!
//! All stamps and waits use the cluster's clock, which never steps. People, tokens and maintenance
//! windows need the wall clock, so the state records how far apart the two were at any time.
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use kctl_protocol::mutant::Mutant;
use kctl_protocol::time::Timestamp;

use super::command::{Command, Event, LogStamp};
use super::model::ClusterState;

/// A smaller difference is not worth a log entry.
const TOLERANCE_MS: u64 = 5_000;
/// Times from before the oldest kept step are shown as if no clock had stepped.
const KEPT_LEADS: usize = 64;

/// One member's knowledge of the cluster's clock. `steady` is a clock of that member which never
/// steps.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockReading {
    /// How far the cluster's clock is ahead of the steady one.
    lead_ms: i64,
    is_known: bool,
}

impl ClockReading {
    pub fn at(self, steady: Timestamp) -> Timestamp {
        steady.shift_ms(self.lead_ms)
    }

    pub fn is_guess(self) -> bool {
        !self.is_known
    }

    pub fn lead(&mut self) {
        self.is_known = true;
    }

    pub fn set(&mut self, now: Timestamp, steady: Timestamp) {
        self.lead_ms = now.lead_over(steady);
        self.is_known = true;
    }

    /// Keeps the clock from lagging behind the log. A guess also follows the `wall` clock.
    pub fn follow_state(&mut self, state: &ClusterState, steady: Timestamp, wall: Timestamp) {
        let now = if Mutant::WallClockLeads.is_planted() {
            wall
        } else if self.is_known {
            self.at(steady).max(state.clock)
        } else {
            let guess = wall.shift_ms(state.find_clock_lead(Timestamp(u64::MAX)));
            guess.max(state.clock)
        };
        self.lead_ms = now.lead_over(steady);
    }
}

impl ClusterState {
    fn find_clock_lead(&self, at: Timestamp) -> i64 {
        let mut leads = self.clock_leads.range(..=at);
        leads.next_back().map_or(0, |(_, lead_ms)| *lead_ms)
    }

    /// What the leader's wall clock showed at this time of the cluster's clock.
    pub fn wall_time(&self, at: Timestamp) -> Timestamp {
        at.shift_ms(-self.find_clock_lead(at))
    }

    /// The same position in the log, with the time of the wall clock.
    pub(super) fn wall_stamp(&self, at: LogStamp) -> LogStamp {
        LogStamp {
            proposed_at: self.wall_time(at.proposed_at),
            ..at
        }
    }

    /// The command that the leader needs if its `wall` clock has stepped, or differs from that of
    /// the former leader.
    pub fn plan_clock_lead(&self, now: Timestamp, wall: Timestamp) -> Option<Command> {
        let has_stepped = self.wall_time(now).0.abs_diff(wall.0) > TOLERANCE_MS;
        has_stepped.then(|| Command::RecordClockLead {
            lead_ms: now.lead_over(wall),
        })
    }
}

pub(super) fn record_lead(state: &mut ClusterState, at: LogStamp, lead_ms: i64) -> Vec<Event> {
    state.clock_leads.insert(at.proposed_at, lead_ms);
    if state.clock_leads.len() > KEPT_LEADS {
        state.clock_leads.pop_first();
    }
    vec![Event::ClockLeadRecorded]
}
