//! Counts the requests of a node whose access log is buffered.
//!
//! Lines arrive in bursts, which would spoil the estimate of latency. nginx's counter is steady,
//! but it also rises for health checks of Kong's APIs. So the counter gives the number, and the
//! lines show whether the proxy has traffic at all.

use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::WATCH_MS;

/// A request's line is overdue this long after nginx should have flushed the log's buffer.
const GRACE_MS: u64 = 2_000;
/// Health checks alone may raise the counter by this much in one sample.
const MAX_HEALTH_CHECKS: u64 = 3;

#[derive(Debug, Default)]
pub struct RequestCounter {
    /// When the log last had a line.
    pub last_line_at: Timestamp,
    /// The first and the latest rise of the counter since it last paused.
    rising_since: Timestamp,
    last_rise_at: Timestamp,
    /// Requests that may have been health checks. They count only once lines confirm them.
    withheld: u64,
}

impl RequestCounter {
    /// Returns the clients' requests in a sample in which the counter rose by `counted`, and the
    /// log got `lines`. `delay_ms` is how long a line can wait in the log's buffer.
    pub fn count(&mut self, counted: u64, lines: u64, delay_ms: u64, now: Timestamp) -> u64 {
        let overdue_ms = delay_ms.saturating_add(GRACE_MS);
        if counted > 0 {
            if now.since(self.last_rise_at) > overdue_ms {
                self.rising_since = now;
            }
            self.last_rise_at = now;
        }
        if lines > 0 {
            self.last_line_at = now;
            // Withheld requests beyond the number of lines were health checks.
            let confirmed = std::mem::take(&mut self.withheld).min(lines);
            return counted + confirmed;
        }

        // Without lines, the rise counts in two cases. Either the log had a line lately: within the
        // buffer's delay plus `WATCH_MS`, the time for which a change is watched. Or the rise is
        // too large for health checks, and its lines may still be in the buffer.
        let has_traffic = now.since(self.last_line_at) <= overdue_ms.saturating_add(WATCH_MS);
        let may_be_new_traffic =
            counted > MAX_HEALTH_CHECKS && now.since(self.rising_since) <= overdue_ms;
        if has_traffic || may_be_new_traffic {
            return counted;
        }
        self.withheld += counted;
        0
    }
}
