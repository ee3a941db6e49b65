//! Collects what Kong's APIs say between two traffic samples, which is what the logs lack.
//!
//! A reading of `/status` gives the requests in flight and the number of all requests. Some
//! requests are in flight even without clients; `client_requests` subtracts this idle level. The
//! time that Kong takes to answer is reported too, because it shows workers that hang.
//!
//! A scrape of `/metrics` gives the counters of the `prometheus` plugin, if the access log lacks
//! something.

mod client_requests;
mod polling;
mod scrape_schedule;

use std::time::Duration;

use kctl_kong::admin_api::ServerGauges;
use kctl_kong::process::ProcessId;
use kctl_protocol::time::millis;
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{Pace, TrafficSample};
use tokio::time::Instant;

use self::client_requests::{IdleLevel, RequestTotal};
pub(super) use self::polling::poll;
use self::scrape_schedule::ScrapeSchedule;
pub(super) use self::scrape_schedule::Scraping;
use super::metrics::Scrape;

/// Time between two readings of `/status` on an idle node that has an access log. They only serve
/// to learn the [`IdleLevel`]. The time is long because each reading costs Kong a connection to its
/// database.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Each Kong worker keeps a request open to Kong's event broker, which is part of the idle level.
/// New workers take this long to open theirs. Until then, the level would be too low.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// The wait for an unanswered reading is counted only once it has lasted this long. A quick failure
/// does not show that the workers are slow.
const NOTABLE_WAIT: Duration = Duration::from_millis(250);
/// Workers that take longer for `/status` may hang.
const STALL_THRESHOLD: Duration = Duration::from_millis(750);

/// How much the agent must ask Kong's APIs, which depends on what the access log shows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollingNeeds {
    /// A new request would show in the log at once.
    pub log_shows_traffic: bool,
    pub scraping: Scraping,
}

/// The results since the last sample, and the baselines that the next reading is compared with.
#[derive(Debug, Default)]
pub(super) struct Gauges {
    pub needs: PollingNeeds,
    /// The scrape since the last sample.
    pub scrape: Option<Scrape>,
    /// The latest moment at which Kong had kept a reading waiting for long.
    pub stalled_at: Option<Instant>,

    /// The readings and their waiting time since the last sample.
    counts: Counts,
    /// The rise of nginx's request counter since the last sample.
    requests: u64,
    /// The fewest requests of clients in flight at any reading since the last sample.
    least_in_flight: Option<u64>,
    /// When the latest reading began, even if it has finished.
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
    scrapes: ScrapeSchedule,
}

impl Gauges {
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
        self.scrapes.on_workers_changed(Instant::now());
        // nginx also counts the requests with which new workers connect to the event broker.
        self.request_total.ignore_requests_of(new_workers);
    }

    /// Moves the accumulated results into `sample`, and learns of crashed and old workers from it.
    pub fn drain_into(&mut self, sample: &mut TrafficSample) {
        // nginx counts the requests of a worker that died as in flight for ever.
        if !sample.crashes.is_empty() {
            self.idle_level.forget();
        }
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
        let may_pause = pace == Pace::Idle && self.needs.log_shows_traffic;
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
        let min_wait = match gauges {
            Some(_) => Duration::ZERO,
            None => NOTABLE_WAIT,
        };
        self.count_wait(min_wait);
        self.uncounted_wait_since = None;

        if let Some(gauges) = gauges {
            self.count_in_flight(gauges.connections_writing);
            self.requests += self.request_total.advance(gauges.total_requests);
        }
    }

    /// Adds the time that the reading in progress has waited to `waited_ms`, once the reading has
    /// lasted for `min_wait`. Repeated calls add only the time since the previous one. Also
    /// records a stall.
    fn count_wait(&mut self, min_wait: Duration) {
        let (Some(reading_began_at), Some(uncounted_wait_since)) =
            (self.reading_began_at, self.uncounted_wait_since)
        else {
            return;
        };
        if reading_began_at.elapsed() >= min_wait {
            self.uncounted_wait_since = Some(Instant::now());
            self.counts.waited_ms += millis(uncounted_wait_since.elapsed());
        }
        if reading_began_at.elapsed() >= STALL_THRESHOLD {
            self.stalled_at = Some(Instant::now());
        }
    }

    /// Records how many of nginx's `connections` that are in flight are from clients.
    fn count_in_flight(&mut self, connections: u64) {
        let changed_at = self.workers_changed_at;
        let have_settled = changed_at.is_none_or(|at| at.elapsed() >= SETTLING_TIME);
        let idle_level = &mut self.idle_level;
        let in_flight = idle_level.count_clients(connections, self.old_workers, have_settled);
        self.counts.readings += 1;
        self.counts.in_flight += in_flight;
        keep_minimum(&mut self.least_in_flight, in_flight);
    }
}

fn keep_minimum(minimum: &mut Option<u64>, value: u64) {
    *minimum = Some(minimum.unwrap_or(value).min(value));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a reading of `connections_writing`, and returns how many count as clients.
    fn read_in_flight(gauges: &mut Gauges, old_workers: i32, connections_writing: u64) -> u64 {
        let mut sample = TrafficSample {
            draining: (0..old_workers).collect(),
            ..TrafficSample::default()
        };
        gauges.drain_into(&mut sample);
        gauges.finish_reading(Some(ServerGauges {
            connections_writing,
            total_requests: 0,
        }));
        gauges.drain_into(&mut sample);
        sample.counts.in_flight
    }

    #[test]
    fn old_workers_that_a_reload_leaves_add_no_requests_in_flight() {
        for initial_old_workers in [0, 4] {
            let mut gauges = Gauges::default();
            // The first reading sets the idle level.
            assert_eq!(read_in_flight(&mut gauges, initial_old_workers, 20), 0);
            // A reload leaves four more old workers. Then three clients arrive.
            assert_eq!(read_in_flight(&mut gauges, initial_old_workers + 4, 24), 0);
            assert_eq!(read_in_flight(&mut gauges, initial_old_workers + 4, 27), 3);
            // The old workers end, and the idle level drops. Then one client arrives.
            assert_eq!(read_in_flight(&mut gauges, 0, 5), 0);
            assert_eq!(read_in_flight(&mut gauges, 0, 6), 1);
        }
    }
}
