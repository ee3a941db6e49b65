//! Takes the requests that are not from clients out of nginx's figures in `/status`.
//!
//! These are the agent's own requests, and one that each worker keeps open to Kong's event broker.

use kctl_kong::admin_api;

use super::keep_minimum;

/// Requests by which two readings of `/status` may be off, because the agent's own are in flight.
const REQUEST_COUNT_TOLERANCE: u64 = 1;
/// Each new worker connects to Kong's event broker with a request, often twice.
const BROKER_REQUESTS_PER_WORKER: u64 = 2;

/// The requests that are in flight without any client, estimated as the lowest reading so far.
///
/// Each old worker, which still drains after a reload, keeps its request to the broker.
/// If the level is 5 and a reload then leaves 4 old workers, a reading of 12 has 3 from clients.
#[derive(Debug, Default)]
pub(super) struct IdleLevel {
    lowest_reading: Option<u64>,
    /// The fewest old workers since the level was first measured. Their requests were in every
    /// reading, so they are already part of `lowest_reading`.
    included_old_workers: u64,
}

impl IdleLevel {
    pub fn forget(&mut self) {
        self.lowest_reading = None;
    }

    /// Takes a reading of the requests `in_flight`, and returns how many are from clients. The
    /// reading may lower the level only if the workers `have_settled`.
    pub fn count_clients(&mut self, in_flight: u64, old_workers: u64, have_settled: bool) -> u64 {
        self.included_old_workers = match self.lowest_reading {
            Some(_) => self.included_old_workers.min(old_workers),
            None => old_workers,
        };
        if have_settled {
            keep_minimum(&mut self.lowest_reading, in_flight);
        }

        // Without a level, the requests of clients cannot be told from the others.
        let Some(level) = self.lowest_reading else {
            return 0;
        };
        // Workers that a reload has left since the level was measured add one request each.
        let extra_old_workers = old_workers - self.included_old_workers;
        in_flight.saturating_sub(level + extra_old_workers)
    }
}

/// Follows nginx's counter of all requests.
#[derive(Debug, Default)]
pub(super) struct RequestTotal {
    /// The counter minus the agent's own requests, at the last increase that was reported.
    baseline: Option<u64>,
}

impl RequestTotal {
    pub fn has_baseline(&self) -> bool {
        self.baseline.is_some()
    }

    /// Leaves out the requests with which new workers connect to the broker.
    pub fn ignore_requests_of(&mut self, new_workers: usize) {
        if let Some(baseline) = &mut self.baseline {
            *baseline = baseline.wrapping_add(BROKER_REQUESTS_PER_WORKER * new_workers as u64);
        }
    }

    /// Takes a reading of the counter, and returns the number of new requests.
    pub fn advance(&mut self, nginx_total: u64) -> u64 {
        // nginx counts the agent's requests too. The two counters started at different times, so
        // the agent's may be the larger one. Wrapping is harmless: only the change is used.
        let total = nginx_total.wrapping_sub(admin_api::requests_sent());
        let baseline = *self.baseline.get_or_insert(total);
        let change = total.wrapping_sub(baseline).cast_signed();
        let increase = u64::try_from(change).unwrap_or(0);

        // A small increase may be noise. Keep the baseline, so that a real one is counted later.
        if increase <= REQUEST_COUNT_TOLERANCE {
            return 0;
        }
        self.baseline = Some(total);
        increase
    }
}
