//! Rules for counting Kong's responses from its access log and its metrics. Each response must
//! count once, and for the release that served it.

pub mod handover;
pub mod reloads;
pub mod request_counter;
pub mod silent_log;
pub mod upstream_failures;

/// Each worker adds its counts to Kong's metrics once a second.
pub const METRICS_SYNC_MS: u64 = 1_000;
/// A map or set of routes is cleared when it exceeds this size, or deleted routes would pile up.
pub const MAX_KEYS: usize = 50_000;
/// Requests per second. Below this rate, all requests may be health checks of Kong's APIs.
const MIN_RATE: u64 = 5;

/// Whether so few requests in this time may all be health checks of Kong's APIs.
pub fn may_be_health_checks(requests: u64, ms: u64) -> bool {
    requests * 1_000 < MIN_RATE * ms
}
