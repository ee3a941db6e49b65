//! Asks Kong's APIs for what its logs lack: the requests in flight and, without an access log, the requests that it has answered.

use std::time::Duration;

use kctl_shared::timeline::Counts;
use tokio::time::Instant;

use super::has_proxy;
use crate::gateway::admin_api::{self, AdminApi, ServerGauges};
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::kong::Kong;
use crate::gateway::process::ProcessId;
use crate::gateway::{Pace, TrafficSample};

/// `/status` costs Kong a connection to its database. An idle node is asked only to learn what is in flight without traffic.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two requests for `/metrics`. Prometheus usually scrapes as often.
const METRICS_INTERVAL: Duration = Duration::from_secs(15);
/// The same during a change.
const METRICS_INTERVAL_IN_CHANGE: Duration = Duration::from_secs(1);
/// Kong spends at most one part in so many of its time on `/metrics`.
const METRICS_SHARE: u32 = 10;
/// Requests by which two readings of `/status` may be off, because the agent's own are in flight.
const NOISE: u64 = 1;
/// New workers take so long to connect to each other, with requests that stay in flight.
const SETTLING: Duration = Duration::from_secs(2);
/// A request that fails sooner says nothing about the workers.
const NOTABLE_WAIT: Duration = Duration::from_millis(250);
/// Workers that take longer for `/status` may hang.
const STALL: Duration = Duration::from_millis(750);

#[derive(Debug, Default)]
pub(crate) struct Readings {
    /// The access log has the requests and their status.
    pub are_logged: bool,
    /// The latest moment at which Kong had kept a reading waiting for long.
    pub stalled_at: Option<Instant>,
    /// When the present workers last left the simplest request unanswered.
    pub hung_at: Option<Instant>,
    /// What the next sample gets.
    counts: Counts,
    least_in_flight: Option<u64>,
    /// When the latest reading began, and up to when its wait is counted while it lasts.
    asked_at: Option<Instant>,
    waiting_since: Option<Instant>,
    /// The master and its number of workers.
    of: Option<(ProcessId, Option<usize>)>,
    workers_changed_at: Option<Instant>,
    /// The lowest number in flight so far: Kong's own connections, and the agent's.
    at_rest: Option<u64>,
    /// Old workers now, and the fewest that `at_rest` may include. Each keeps its request to Kong's event broker in flight.
    old_workers: u64,
    old_workers_at_rest: u64,
    /// The requests that are not the agent's and were passed on.
    total: Option<u64>,
    /// When `/metrics` was last asked, how long it took, and its counters.
    metrics: Option<(Instant, Duration, Option<Counts>)>,
}

impl Readings {
    /// Other workers serve now, `new` of them for the first time. `configured`: how many there should be.
    pub fn workers_changed(&mut self, master: ProcessId, configured: Option<usize>, new: usize) {
        if self.of.replace((master, configured)) != self.of {
            (self.total, self.at_rest) = (None, None);
        }
        (self.workers_changed_at, self.hung_at) = (Some(Instant::now()), None);
        // Each new worker connects to Kong's event broker with a request, often twice.
        self.total = self.total.map(|total| total.wrapping_add(2 * new as u64));
    }

    /// nginx counts the requests of a worker that died as in flight for ever.
    pub fn worker_died(&mut self) {
        self.at_rest = None;
    }

    /// Adds what was read since the last call.
    pub fn add_to(&mut self, sample: &mut TrafficSample) {
        self.count_wait(NOTABLE_WAIT);
        self.old_workers = sample.draining.len() as u64;
        sample.counts += std::mem::take(&mut self.counts);
        sample.least_in_flight = self.least_in_flight.take();
        sample.is_counted |= self.total.is_some();
    }

    fn count_wait(&mut self, least: Duration) {
        let (Some(asked), Some(since)) = (self.asked_at, &mut self.waiting_since) else {
            return;
        };
        if asked.elapsed() >= least {
            self.counts.waited_ms += u64::try_from(
                std::mem::replace(since, Instant::now())
                    .elapsed()
                    .as_millis(),
            )
            .unwrap_or(0);
        }
        if asked.elapsed() >= STALL {
            self.stalled_at = Some(Instant::now());
        }
    }

    fn take(&mut self, read: Option<ServerGauges>) {
        self.count_wait(if read.is_some() {
            Duration::ZERO
        } else {
            NOTABLE_WAIT
        });
        self.waiting_since = None;
        let Some(ServerGauges {
            connections_writing,
            total_requests,
        }) = read
        else {
            return;
        };

        if self.at_rest.is_none() || self.old_workers < self.old_workers_at_rest {
            self.old_workers_at_rest = self.old_workers;
        }
        if self
            .workers_changed_at
            .is_none_or(|at| at.elapsed() >= SETTLING)
        {
            self.at_rest = self.at_rest.into_iter().chain([connections_writing]).min();
        }
        let left_by_reloads = self.old_workers - self.old_workers_at_rest;
        let in_flight = self.at_rest.map_or(0, |at_rest| {
            connections_writing.saturating_sub(at_rest + left_by_reloads)
        });
        self.counts += Counts {
            readings: 1,
            in_flight,
            ..Counts::default()
        };
        self.least_in_flight = self.least_in_flight.into_iter().chain([in_flight]).min();

        // nginx counts requests to Kong's own APIs too. What may be noise adds up with the next reading.
        let total = total_requests.wrapping_sub(admin_api::requests_sent());
        let more = u64::try_from(
            total
                .wrapping_sub(*self.total.get_or_insert(total))
                .cast_signed(),
        )
        .unwrap_or(0);
        if more > NOISE {
            self.total = Some(total);
            self.counts.requests += if self.are_logged { 0 } else { more };
        }
    }
}

impl Kong {
    pub(super) async fn read_gauges_now(&self, pace: Pace) {
        let is_due = |last: &Readings| {
            pace != Pace::Idle
                || !last.are_logged
                || last.asked_at.is_none_or(|at| at.elapsed() >= IDLE_INTERVAL)
        };
        if !is_due(&self.gauges.lock()) {
            return;
        }
        let Some(prepared) = self
            .prepared_for_samples()
            .filter(|prepared| has_proxy(prepared))
        else {
            return;
        };
        let Some(api) = self.status_api(&prepared).or_else(|| self.admin(&prepared)) else {
            return;
        };

        {
            let mut readings = self.gauges.lock();
            (readings.asked_at, readings.waiting_since) =
                (Some(Instant::now()), Some(Instant::now()));
        }
        let read = api.gauges().await;
        self.gauges.lock().take(read);
        if read.is_some() {
            self.read_metrics(&prepared, &api, pace).await;
        }
    }

    /// Without an access log, the counters of the `prometheus` plugin have the status of answers.
    async fn read_metrics(&self, prepared: &KongEnv, api: &AdminApi, pace: Pace) {
        let is_due = |last: &Readings| {
            !last.are_logged
                && last.metrics.is_none_or(|(at, took, counters)| {
                    let is_wanted = pace >= Pace::Compared && counters.is_some();
                    let interval = if is_wanted {
                        METRICS_INTERVAL_IN_CHANGE
                    } else {
                        METRICS_INTERVAL
                    };
                    at.elapsed() >= interval.max(took * METRICS_SHARE)
                })
        };
        let has_path = || {
            prepared.plugins().is_ok_and(|all| {
                all.iter()
                    .any(|name| name == "prometheus" || name == "bundled")
            })
        };
        if !is_due(&self.gauges.lock()) || !has_path() {
            return;
        }

        let asked = Instant::now();
        let counters = api.answers().await.ok().flatten();
        let mut readings = self.gauges.lock();
        let before = readings
            .metrics
            .replace((asked, asked.elapsed(), counters))
            .and_then(|(.., counters)| counters);
        if let (Some(before), Some(now)) = (before, counters) {
            readings.counts += now.zip(before, u64::saturating_sub);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_in_flight(readings: &mut Readings, old_workers: i32, connections_writing: u64) -> u64 {
        let mut sample = TrafficSample {
            draining: (0..old_workers).collect(),
            ..TrafficSample::default()
        };
        readings.add_to(&mut sample);
        readings.take(Some(ServerGauges {
            connections_writing,
            total_requests: 0,
        }));
        readings.add_to(&mut sample);
        sample.counts.in_flight
    }

    #[test]
    fn old_workers_that_a_reload_leaves_add_no_requests_in_flight() {
        for earlier in [0, 4] {
            let mut readings = Readings::default();
            assert_eq!(read_in_flight(&mut readings, earlier, 20), 0);
            assert_eq!(read_in_flight(&mut readings, earlier + 4, 24), 0);
            assert_eq!(read_in_flight(&mut readings, earlier + 4, 27), 3);
            assert_eq!(read_in_flight(&mut readings, 0, 5), 0);
            assert_eq!(read_in_flight(&mut readings, 0, 6), 1);
        }
    }
}
