//! Counts Kong's answers to clients by their HTTP status and by the time that they took.

use std::iter::Sum;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::timeline::Counts;

/// The bounds of the histogram of times. Smaller differences harm no client.
pub const TIME_BOUNDS_MS: [u32; 8] = [50, 100, 200, 400, 800, 1_600, 3_200, 6_400];
/// The status of a websocket. Its time is that of the whole connection.
const SWITCHING_PROTOCOLS: u16 = 101;

/// An agent keeps dozens of these for each of thousands of routes, so the counters are small.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteCounts {
    /// Answers with a status below 400.
    pub successes: u32,
    /// Those of `successes` that send the client elsewhere, perhaps to a login.
    #[serde(default)]
    pub redirects: u32,
    pub client_errors: u32,
    /// Those of `client_errors` with 429, from a limit.
    #[serde(default)]
    pub throttled: u32,
    /// Those of `client_errors` with 401 or 403.
    pub denials: u32,
    pub server_errors: u32,
    /// Those of `server_errors` that an upstream caused.
    pub upstream_errors: u32,
    /// Answers whose time is known, and the sum of these times.
    pub timed: u32,
    pub time_ms: u64,
    /// How many of them took at least as long as each of [`TIME_BOUNDS_MS`].
    pub slower: [u32; TIME_BOUNDS_MS.len()],
}

impl RouteCounts {
    /// Counts `count` answers with the same status and time.
    pub fn of(count: u32, status: u16, time_ms: Option<u32>) -> Self {
        let mut counts = Self::default();
        match status {
            100..400 => counts.successes = count,
            400..500 => counts.client_errors = count,
            500..600 => counts.server_errors = count,
            // Not a status of HTTP, so nothing is counted.
            _ => return counts,
        }
        match status {
            301..=303 | 307 | 308 => counts.redirects = count,
            401 | 403 => counts.denials = count,
            429 => counts.throttled = count,
            _ => {}
        }
        if let Some(time_ms) = time_ms
            && status != SWITCHING_PROTOCOLS
        {
            counts.timed = count;
            counts.time_ms = u64::from(time_ms) * u64::from(count);
            counts.slower = TIME_BOUNDS_MS.map(|bound| if time_ms >= bound { count } else { 0 });
        }
        counts
    }

    pub fn answers(&self) -> u64 {
        u64::from(self.successes) + u64::from(self.client_errors) + u64::from(self.server_errors)
    }

    /// The 5xx that no upstream explains.
    pub fn own_errors(&self) -> u32 {
        self.server_errors.saturating_sub(self.upstream_errors)
    }

    /// Multiplies every count by `part`, from 0 to 1. The mean time stays the same.
    #[must_use]
    pub fn scale(&self, part: f64) -> Self {
        let scale = |count: u32| (f64::from(count) * part).round() as u32;
        Self {
            successes: scale(self.successes),
            redirects: scale(self.redirects),
            client_errors: scale(self.client_errors),
            throttled: scale(self.throttled),
            denials: scale(self.denials),
            server_errors: scale(self.server_errors),
            upstream_errors: scale(self.upstream_errors),
            timed: scale(self.timed),
            time_ms: self.mean_time_ms().unwrap_or(0) * u64::from(scale(self.timed)),
            slower: self.slower.map(scale),
        }
    }

    pub fn mean_time_ms(&self) -> Option<u64> {
        self.time_ms.checked_div(self.timed.into())
    }
}

impl From<RouteCounts> for Counts {
    fn from(counts: RouteCounts) -> Self {
        Self {
            requests: counts.answers(),
            successes: counts.successes.into(),
            client_errors: counts.client_errors.into(),
            server_errors: counts.server_errors.into(),
            upstream_errors: counts.upstream_errors.into(),
            ..Self::default()
        }
    }
}

impl AddAssign for RouteCounts {
    #[inline]
    fn add_assign(&mut self, more: Self) {
        self.successes = self.successes.saturating_add(more.successes);
        self.client_errors = self.client_errors.saturating_add(more.client_errors);
        self.redirects = self.redirects.saturating_add(more.redirects);
        self.throttled = self.throttled.saturating_add(more.throttled);
        self.denials = self.denials.saturating_add(more.denials);
        self.server_errors = self.server_errors.saturating_add(more.server_errors);
        self.upstream_errors = self.upstream_errors.saturating_add(more.upstream_errors);
        // A shortcut: without timed answers, the remaining counters are all 0.
        if more.timed == 0 {
            return;
        }
        self.timed = self.timed.saturating_add(more.timed);
        self.time_ms = self.time_ms.saturating_add(more.time_ms);
        for (count, more) in self.slower.iter_mut().zip(&more.slower) {
            *count = count.saturating_add(*more);
        }
    }
}

impl Sum for RouteCounts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        let mut sum = Self::default();
        for counts in all {
            sum += counts;
        }
        sum
    }
}
