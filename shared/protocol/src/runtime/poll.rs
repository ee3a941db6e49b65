//! Polling: check something again and again, until it is ready or the time is up.
//!
//! `until` serves a plain condition. A check that awaits, fails or prints needs its own loop, which
//! ends each round with `pause`:
//!
//! ```text
//! let poller = Poller::every(POLL_INTERVAL).for_at_most(START_TIMEOUT);
//! while !api.is_ready().await? {
//!     poller.pause().await.map_err(|TimedOut| start_failure())?;
//! }
//! ```
//!
//! A check follows every pause, so a suspended process checks once more before it gives up. The
//! time limit never interrupts a check. If a check can hang, use `tokio::time::timeout`.

use std::time::Duration;

/// The time limit of a poller has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedOut;

/// Polls in a task. It uses tokio's clock, which a simulation drives.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Poller {
    interval: Duration,
    deadline: Option<tokio::time::Instant>,
}

impl Poller {
    /// Makes a poller without a time limit.
    pub fn every(interval: Duration) -> Self {
        Self {
            interval,
            deadline: None,
        }
    }

    /// Sets the time limit, which counts from now. `None` means no limit.
    pub fn for_at_most(self, limit: impl Into<Option<Duration>>) -> Self {
        let now = tokio::time::Instant::now();
        let deadline = limit.into().and_then(|limit| now.checked_add(limit));
        Self { deadline, ..self }
    }

    /// Sets a time limit that other work shares.
    pub fn with_deadline(self, deadline: tokio::time::Instant) -> Self {
        let deadline = Some(deadline);
        Self { deadline, ..self }
    }

    /// Sleeps until the next check.
    ///
    /// # Errors
    /// At once, when the time is up.
    pub async fn pause(&self) -> Result<(), TimedOut> {
        let now = tokio::time::Instant::now();
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return Err(TimedOut);
        }
        tokio::time::sleep(self.interval).await;
        Ok(())
    }

    /// Waits until `is_ready` holds or the time is up, and returns its last answer.
    pub async fn until(self, mut is_ready: impl FnMut() -> bool) -> bool {
        while !is_ready() {
            if self.pause().await.is_err() {
                return false;
            }
        }
        true
    }
}

/// A [`Poller`] for code that may block its thread. It uses the machine's clock, because simulated
/// time stands still while the thread sleeps.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct BlockingPoller {
    interval: Duration,
    deadline: Option<std::time::Instant>,
}

impl BlockingPoller {
    /// Makes a poller without a time limit.
    pub fn every(interval: Duration) -> Self {
        Self {
            interval,
            deadline: None,
        }
    }

    /// Sets the time limit, which counts from now.
    pub fn for_at_most(self, limit: Duration) -> Self {
        let deadline = std::time::Instant::now().checked_add(limit);
        Self { deadline, ..self }
    }

    /// Sleeps until the next check.
    ///
    /// # Errors
    /// At once, when the time is up.
    pub fn pause(&self) -> Result<(), TimedOut> {
        let now = std::time::Instant::now();
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return Err(TimedOut);
        }
        std::thread::sleep(self.interval);
        Ok(())
    }

    /// Waits until `is_ready` holds or the time is up, and returns its last answer.
    pub fn until(self, mut is_ready: impl FnMut() -> bool) -> bool {
        while !is_ready() {
            if self.pause().is_err() {
                return false;
            }
        }
        true
    }
}
