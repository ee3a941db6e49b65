//! Decides when the agent scrapes `/metrics`, which is costly for Kong.

use std::time::Duration;

use kctl_reconcile::gateway::Pace;
use kctl_reconcile::traffic::responses::METRICS_SYNC_MS;
use tokio::time::Instant;

/// Time between two requests for `/metrics`. Prometheus usually scrapes as often.
const INTERVAL: Duration = Duration::from_secs(15);
/// The same during a change.
const INTERVAL_IN_CHANGE: Duration = Duration::from_secs(1);
/// The time from a change of workers to the scrape from which their responses are counted. A worker
/// publishes its counters only every [`METRICS_SYNC_MS`], so an earlier scrape may lack older
/// responses.
const BASELINE_DELAY: Duration = Duration::from_millis(METRICS_SYNC_MS + 100);
/// The pause after `/metrics` is at least this multiple of the time that Kong spent on it.
const PAUSE_FACTOR: u32 = 10;

/// How often `/metrics` is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scraping {
    #[default]
    Never,
    /// Every [`INTERVAL`], but only once on an idle node.
    Seldom,
    /// Like `Often` during a change, and otherwise every [`INTERVAL`].
    OftenInChange,
    /// Every [`INTERVAL_IN_CHANGE`].
    Often,
}

#[derive(Debug, Default)]
pub(super) struct ScrapeSchedule {
    last: Option<PastScrape>,
    /// When the newest workers need their first scrape, from which their responses are counted.
    baseline_due_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct PastScrape {
    started_at: Instant,
    duration: Duration,
    has_counters: bool,
}

impl PastScrape {
    /// The pause after this scrape lasts for `interval`, or longer if the scrape was slow.
    fn is_pause_over(self, interval: Duration) -> bool {
        self.started_at.elapsed() >= interval.max(self.duration * PAUSE_FACTOR)
    }
}

impl ScrapeSchedule {
    pub fn on_workers_changed(&mut self, now: Instant) {
        self.baseline_due_at = Some(now + BASELINE_DELAY);
    }

    /// Notes a scrape that has just ended.
    pub fn record(&mut self, started_at: Instant, has_counters: bool) {
        self.last = Some(PastScrape {
            started_at,
            duration: started_at.elapsed(),
            has_counters,
        });
    }

    pub fn is_due(&self, scraping: Scraping, pace: Pace) -> bool {
        let Some(last) = self.last else {
            return scraping != Scraping::Never;
        };
        match scraping {
            Scraping::Never => false,
            Scraping::Seldom => pace != Pace::Idle && last.is_pause_over(INTERVAL),
            Scraping::OftenInChange if !pace.is_during_change() => {
                self.is_due_after(last, INTERVAL)
            }
            Scraping::OftenInChange | Scraping::Often => {
                self.is_due_after(last, INTERVAL_IN_CHANGE)
            }
        }
    }

    /// Whether `interval` has passed since the `last` scrape, or new workers need an early one.
    fn is_due_after(&self, last: PastScrape, interval: Duration) -> bool {
        // Scraping early or often helps only if Kong has counters to report.
        if !last.has_counters {
            return last.is_pause_over(INTERVAL);
        }
        let due_at = self.baseline_due_at;
        let needs_baseline = due_at.is_some_and(|at| last.started_at < at && at <= Instant::now());
        needs_baseline || last.is_pause_over(interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_workers_get_one_early_scrape() {
        let changed_at = Instant::now() - BASELINE_DELAY;
        for (started_at, is_due) in [(changed_at, true), (Instant::now(), false)] {
            let mut schedule = ScrapeSchedule {
                last: Some(PastScrape {
                    started_at,
                    duration: Duration::from_secs(1),
                    has_counters: true,
                }),
                ..ScrapeSchedule::default()
            };
            schedule.on_workers_changed(changed_at);
            assert_eq!(
                schedule.is_due(Scraping::OftenInChange, Pace::Compared),
                is_due
            );
        }
    }
}
