//! Decides when the agent reads Kong's routes, by which it attributes requests. Hundreds of nodes
//! may share one database, so the pauses grow with the number of rows, and with each reading that
//! was of no use. Without a database, the configuration has a version, which shows cheaply whether
//! a reading would find anything new.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::time::Duration;

use tokio::time::Instant;

/// About 100 times as long as Kong needs to send a row, so readings take about 1% of the time.
const INTERVAL_PER_ROW: Duration = Duration::from_millis(30);
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_mins(10);
/// After a request of an unknown route, the pause is this many times shorter.
const HURRY_FACTOR: u32 = 10;
/// Comparing the version of a configuration costs at most one request for `/status`.
const VERSION_INTERVAL: Duration = Duration::from_secs(2);
/// Limits the backoff after failures. They can persist, as when the agent's token lacks a right.
const MAX_RETRY_PAUSE: Duration = Duration::from_mins(1);

/// The reason for a reading. Later variants are more urgent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadingReason {
    #[default]
    Nothing,
    /// There were requests, so the routes should stay up to date.
    Traffic,
    /// A request matched no route.
    UnknownRoute,
    /// The metrics name a route that the agent does not know.
    UnknownLabel,
    /// The routes that a change affects could not be read.
    FailedWatch,
    /// The leader has begun to watch a change, and asks for the routes that it affects.
    NewWatch,
}

impl ReadingReason {
    /// Whether the reading can be skipped if the configuration's version has not changed.
    ///
    /// Not for a watch, which also needs the plugins of the routes. Not for an unknown label
    /// either: the metrics label an unnamed route by its id, which can change with a reload.
    pub fn accepts_same_version(self) -> bool {
        matches!(self, Self::Nothing | Self::Traffic | Self::UnknownRoute)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadingOutcome {
    OtherRoutes,
    SameRoutes,
    /// Nothing was read, because the configuration has not changed.
    SameVersion,
    /// The routes were not read, because the node is idle and no watch selects any.
    Skipped,
    Failed,
}

#[derive(Debug, Default)]
pub struct ReadingSchedule {
    /// How many rows the last complete reading had.
    pub row_count: usize,
    last: Option<(Instant, ReadingOutcome)>,
    /// Readings in a row that failed, or looked for an unknown route in vain. Each doubles the
    /// hurried interval.
    useless_readings: u32,
}

impl ReadingSchedule {
    pub fn is_due(&self, reason: ReadingReason, now: Instant) -> bool {
        let Some((read_at, outcome)) = self.last else {
            return reason != ReadingReason::Nothing;
        };
        let interval = self.usual_interval();
        let hurried = self.hurried_interval();
        let pause = match (reason, outcome) {
            (ReadingReason::Nothing, _) => return false,
            (ReadingReason::NewWatch, _) => return true,
            // The backoff ends at `MAX_RETRY_PAUSE`, or at the usual interval if that is longer.
            (_, ReadingOutcome::Failed) => hurried.min(interval.max(MAX_RETRY_PAUSE)),
            (_, ReadingOutcome::SameVersion) => VERSION_INTERVAL,
            (ReadingReason::Traffic, _) => interval,
            (
                ReadingReason::UnknownRoute
                | ReadingReason::UnknownLabel
                | ReadingReason::FailedWatch,
                _,
            ) => hurried.min(interval),
        };
        now.duration_since(read_at) >= pause
    }

    fn usual_interval(&self) -> Duration {
        INTERVAL_PER_ROW
            .saturating_mul(self.row_count.try_into().unwrap_or(u32::MAX))
            .clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// The pause after a failure, or while a route is missing. It starts short, and backs off.
    fn hurried_interval(&self) -> Duration {
        let backoff = 2u32.saturating_pow(self.useless_readings);
        (self.usual_interval() / HURRY_FACTOR).saturating_mul(backoff)
    }

    pub fn record(&mut self, reason: ReadingReason, outcome: ReadingOutcome, now: Instant) {
        // Kong was not asked for routes, so no new pause begins.
        if outcome == ReadingOutcome::Skipped {
            return;
        }
        self.useless_readings = match (reason, outcome) {
            // A rollout waits for this reading. If it has failed, retry without the earlier
            // backoff.
            (ReadingReason::NewWatch, _) => 0,
            (_, ReadingOutcome::Failed)
            | (
                ReadingReason::UnknownRoute | ReadingReason::UnknownLabel,
                ReadingOutcome::SameRoutes,
            ) => self.useless_readings.saturating_add(1),
            _ => 0,
        };
        self.last = Some((now, outcome));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_with_the_table_and_with_useless_readings() {
        for (row_count, reason, outcome, expected) in [
            (
                5,
                ReadingReason::Nothing,
                ReadingOutcome::SameRoutes,
                &[][..],
            ),
            (
                5,
                ReadingReason::Traffic,
                ReadingOutcome::SameRoutes,
                &[0, 10, 20, 30, 40],
            ),
            (
                5_000,
                ReadingReason::Traffic,
                ReadingOutcome::SameRoutes,
                &[0, 150],
            ),
            (
                5_000,
                ReadingReason::Traffic,
                ReadingOutcome::SameVersion,
                &[0, 2, 4, 6, 8],
            ),
            (
                5,
                ReadingReason::UnknownRoute,
                ReadingOutcome::OtherRoutes,
                &[0, 1, 2, 3, 4],
            ),
            (
                5,
                ReadingReason::UnknownRoute,
                ReadingOutcome::SameRoutes,
                &[0, 2, 6, 14, 24],
            ),
            (
                5,
                ReadingReason::FailedWatch,
                ReadingOutcome::Failed,
                &[0, 2, 6, 14, 30],
            ),
        ] {
            let mut schedule = ReadingSchedule {
                row_count,
                ..ReadingSchedule::default()
            };
            let start = Instant::now();
            let mut readings = Vec::new();
            for second in 0..200 {
                let now = start + Duration::from_secs(second);
                if schedule.is_due(reason, now) {
                    schedule.record(reason, outcome, now);
                    readings.push(second);
                }
            }
            readings.truncate(5);
            assert_eq!(readings, expected, "{reason:?} {outcome:?}");
        }
    }
}
