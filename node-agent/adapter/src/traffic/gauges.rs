//! Asks Kong's APIs for what its logs lack: the requests in flight, the number of requests, and the
//! counters of the `prometheus` plugin.
//!
//! A *reading* is one request for `/status`. nginx's figures there include requests that are not
//! from clients, which `client_requests.rs` subtracts. The time that a reading takes is reported
//! too, because it shows workers that hang.
//!
//! A *scrape* is one request for `/metrics`, made only if the access log lacks something. Both
//! accumulate in [`Readings`] until the next traffic sample takes them out.

mod client_requests;
mod polling;

use std::time::Duration;

use kctl_kong::admin_api::{ResponseCounters, ServerGauges};
use kctl_kong::process::ProcessId;
use kctl_protocol::time::Period;
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{Pace, TrafficSample};
use kctl_reconcile::traffic::responses::METRICS_SYNC_MS;
use tokio::time::Instant;

use self::client_requests::{IdleLevel, RequestTotal};
use super::metrics::Scrape;

/// Time between two readings on an idle node that has an access log. They only serve to learn the
/// *idle level*: the requests in flight without any client. The time is long because each reading
/// costs Kong a connection to its database.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two requests for `/metrics`. Prometheus usually scrapes as often.
const METRICS_INTERVAL: Duration = Duration::from_secs(15);
/// The same during a change.
const METRICS_INTERVAL_IN_CHANGE: Duration = Duration::from_secs(1);
/// The time from a change of workers to the scrape from which their responses are counted. A worker
/// publishes its counters only every [`METRICS_SYNC_MS`], so an earlier scrape may lack older responses.
const METRICS_BASELINE_DELAY: Duration = Duration::from_millis(METRICS_SYNC_MS + 100);
/// The pause after `/metrics` is at least this multiple of the time that Kong spent on it.
const METRICS_PAUSE_FACTOR: u32 = 10;
/// New workers take this long to open their lasting requests to Kong's event broker. Until then,
/// the idle level would be too low.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// The wait for an unanswered reading is counted only once it has lasted this long. A quick failure
/// does not show that the workers are slow.
const NOTABLE_WAIT: Duration = Duration::from_millis(250);
/// Workers that take longer for `/status` may hang.
const STALL_THRESHOLD: Duration = Duration::from_millis(750);

/// How much the agent must ask Kong's APIs, which depends on what the access log shows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    /// A new request would show in the log at once.
    pub log_shows_traffic: bool,
    pub scraping: Scraping,
}

/// How often `/metrics` is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Scraping {
    #[default]
    Never,
    /// Every [`METRICS_INTERVAL`], but only once on an idle node.
    Seldom,
    /// Like `Often` during a change, and otherwise every [`METRICS_INTERVAL`].
    OftenInChange,
    /// Every [`METRICS_INTERVAL_IN_CHANGE`].
    Often,
}

/// The results since the last sample, and the baselines that the next reading is compared with.
#[derive(Debug, Default)]
pub(super) struct Readings {
    pub(super) demand: Demand,
    /// The scrape since the last sample.
    pub(super) scrape: Option<Scrape>,
    /// The latest moment at which Kong had kept a reading waiting for long.
    pub stalled_at: Option<Instant>,
    /// When the present workers last failed a check of whether their API answers at all.
    pub hung_at: Option<Instant>,

    /// The readings and their waiting time since the last sample.
    counts: Counts,
    /// The rise of nginx's request counter since the last sample.
    requests: u64,
    least_in_flight: Option<u64>,
    reading_began_at: Option<Instant>,
    /// While a reading is in progress: the start of the wait that no sample has counted yet.
    uncounted_wait_since: Option<Instant>,

    /// The master and its configured number of workers. A change of either resets `idle_level` and
    /// `request_total`.
    master_and_worker_count: Option<(ProcessId, Option<usize>)>,
    workers_changed_at: Option<Instant>,
    idle_level: IdleLevel,
    /// The number of draining workers at the last sample.
    old_workers: u64,
    request_total: RequestTotal,
    last_scrape: Option<PastScrape>,
}

/// Decides when the next scrape is due.
#[derive(Clone, Copy, Debug)]
struct PastScrape {
    started_at: Instant,
    duration: Duration,
    has_counters: bool,
}

impl PastScrape {
    /// The pause after this scrape lasts for `interval`, or longer if the scrape was slow.
    fn is_pause_over(self, interval: Duration) -> bool {
        self.started_at.elapsed() >= interval.max(self.duration * METRICS_PAUSE_FACTOR)
    }
}

impl Readings {
    /// Records that the serving workers have changed, and that `new_workers` of them are new.
    pub fn on_workers_changed(
        &mut self,
        master: ProcessId,
        configured_workers: Option<usize>,
        new_workers: usize,
    ) {
        let master_and_worker_count = Some((master, configured_workers));
        if self.master_and_worker_count != master_and_worker_count {
            self.master_and_worker_count = master_and_worker_count;
            self.request_total = RequestTotal::default();
            self.idle_level.forget();
        }
        self.workers_changed_at = Some(Instant::now());
        self.hung_at = None;
        self.request_total.ignore_requests_of(new_workers);
    }

    /// Forgets the idle level: nginx counts the requests of a worker that died as in flight for
    /// ever.
    pub fn on_worker_died(&mut self) {
        self.idle_level.forget();
    }

    /// Moves the accumulated results into `sample`, and takes the number of draining workers from
    /// it.
    pub fn drain_into(&mut self, sample: &mut TrafficSample) {
        self.count_wait(NOTABLE_WAIT);
        self.old_workers = sample.draining.len() as u64;
        sample.counts += std::mem::take(&mut self.counts);
        sample.least_in_flight = self.least_in_flight.take();
    }

    /// The requests on all listeners since the last call, without the agent's own. Returns `None`
    /// before the first reading.
    pub fn take_requests(&mut self) -> Option<u64> {
        let requests = std::mem::take(&mut self.requests);
        self.request_total.has_baseline().then_some(requests)
    }

    /// Readings are spaced out only on a node without traffic whose access log would show new
    /// requests.
    pub fn is_reading_due(&self, pace: Pace) -> bool {
        let may_pause = pace == Pace::Idle && self.demand.log_shows_traffic;
        match self.reading_began_at {
            Some(last_reading) if may_pause => last_reading.elapsed() >= IDLE_INTERVAL,
            _ => true,
        }
    }

    pub fn begin_reading(&mut self) {
        self.reading_began_at = Some(Instant::now());
        self.uncounted_wait_since = self.reading_began_at;
    }

    /// Records the result of the reading in progress; `None` if Kong did not answer.
    pub fn finish_reading(&mut self, gauges: Option<ServerGauges>) {
        let threshold = if gauges.is_some() {
            Duration::ZERO
        } else {
            NOTABLE_WAIT
        };
        self.count_wait(threshold);
        self.uncounted_wait_since = None;

        if let Some(gauges) = gauges {
            self.count_in_flight(gauges.connections_writing);
            self.requests += self.request_total.advance(gauges.total_requests);
        }
    }

    /// Adds the time that the reading in progress has waited to `waited_ms`, once the reading has
    /// lasted for `threshold`. Repeated calls add only the time since the previous one. Also
    /// records a stall.
    fn count_wait(&mut self, threshold: Duration) {
        let (Some(reading_began_at), Some(uncounted_wait_since)) =
            (self.reading_began_at, self.uncounted_wait_since)
        else {
            return;
        };
        if reading_began_at.elapsed() >= threshold {
            self.uncounted_wait_since = Some(Instant::now());
            self.counts.waited_ms +=
                u64::try_from(uncounted_wait_since.elapsed().as_millis()).unwrap_or(0);
        }
        if reading_began_at.elapsed() >= STALL_THRESHOLD {
            self.stalled_at = Some(Instant::now());
        }
    }

    /// Records how many of `connections`, nginx's requests in flight, are from clients. Lowers the
    /// idle level first, if this is the lowest reading so far.
    fn count_in_flight(&mut self, connections: u64) {
        self.idle_level.follow_old_workers(self.old_workers);
        let have_workers_settled = self
            .workers_changed_at
            .is_none_or(|at| at.elapsed() >= SETTLING_TIME);
        if have_workers_settled {
            self.idle_level.lower_to(connections);
        }

        let in_flight = self.idle_level.subtract_from(connections, self.old_workers);
        self.counts += Counts {
            readings: 1,
            in_flight,
            ..Counts::default()
        };
        keep_minimum(&mut self.least_in_flight, in_flight);
    }

    /// Keeps the result of a scrape for the next sample; `counters` is `None` if it found none.
    pub fn record_scrape(
        &mut self,
        counters: Option<ResponseCounters>,
        started_at: Instant,
        period: Period,
        pace: Pace,
    ) {
        self.last_scrape = Some(PastScrape {
            started_at,
            duration: started_at.elapsed(),
            has_counters: counters.is_some(),
        });
        self.scrape = Some(Scrape {
            period,
            counters,
            is_during_change: is_during_change(pace),
        });
    }

    /// Whether new workers still need their first scrape, and it is time for it. Their responses
    /// are counted from that scrape on.
    fn lacks_baseline_for_new_workers(&self, last: PastScrape) -> bool {
        self.workers_changed_at.is_some_and(|at| {
            let due_at = at + METRICS_BASELINE_DELAY;
            last.started_at < due_at && due_at <= Instant::now()
        })
    }

    /// Whether `interval` has passed since the `last` scrape, or new workers need an early one.
    fn is_due_after(&self, last: PastScrape, interval: Duration) -> bool {
        // Scraping early or often helps only if Kong has counters to report.
        if !last.has_counters {
            return last.is_pause_over(METRICS_INTERVAL);
        }
        self.lacks_baseline_for_new_workers(last) || last.is_pause_over(interval)
    }

    pub fn is_scrape_due(&self, pace: Pace) -> bool {
        let scraping = self.demand.scraping;
        let Some(last) = self.last_scrape else {
            return scraping != Scraping::Never;
        };
        match scraping {
            Scraping::Never => false,
            Scraping::Seldom => pace != Pace::Idle && last.is_pause_over(METRICS_INTERVAL),
            Scraping::OftenInChange if !is_during_change(pace) => {
                self.is_due_after(last, METRICS_INTERVAL)
            }
            Scraping::OftenInChange | Scraping::Often => {
                self.is_due_after(last, METRICS_INTERVAL_IN_CHANGE)
            }
        }
    }
}

/// Whether the node was just changed, or is compared with nodes that were.
fn is_during_change(pace: Pace) -> bool {
    matches!(pace, Pace::Compared | Pace::ChangedIdle | Pace::Changed)
}

fn keep_minimum(minimum: &mut Option<u64>, value: u64) {
    *minimum = Some(minimum.unwrap_or(value).min(value));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a reading of `connections_writing`, and returns how many count as clients.
    fn read_in_flight(readings: &mut Readings, old_workers: i32, connections_writing: u64) -> u64 {
        let mut sample = TrafficSample {
            draining: (0..old_workers).collect(),
            ..TrafficSample::default()
        };
        readings.drain_into(&mut sample);
        readings.finish_reading(Some(ServerGauges {
            connections_writing,
            total_requests: 0,
        }));
        readings.drain_into(&mut sample);
        sample.counts.in_flight
    }

    #[test]
    fn new_workers_get_one_early_scrape() {
        let changed_at = Instant::now() - METRICS_BASELINE_DELAY;
        for (started_at, is_due) in [(changed_at, true), (Instant::now(), false)] {
            let mut readings = Readings {
                workers_changed_at: Some(changed_at),
                last_scrape: Some(PastScrape {
                    started_at,
                    duration: Duration::from_secs(1),
                    has_counters: true,
                }),
                ..Readings::default()
            };
            readings.demand.scraping = Scraping::OftenInChange;
            assert_eq!(readings.is_scrape_due(Pace::Compared), is_due);
        }
    }

    #[test]
    fn old_workers_that_a_reload_leaves_add_no_requests_in_flight() {
        for initial_old_workers in [0, 4] {
            let mut readings = Readings::default();
            // The first reading sets the idle level.
            assert_eq!(read_in_flight(&mut readings, initial_old_workers, 20), 0);
            // A reload leaves four more old workers. Then three clients arrive.
            assert_eq!(
                read_in_flight(&mut readings, initial_old_workers + 4, 24),
                0
            );
            assert_eq!(
                read_in_flight(&mut readings, initial_old_workers + 4, 27),
                3
            );
            // The old workers end, and the idle level drops. Then one client arrives.
            assert_eq!(read_in_flight(&mut readings, 0, 5), 0);
            assert_eq!(read_in_flight(&mut readings, 0, 6), 1);
        }
    }
}
