//! Lets a simulation replace the clock and the thread pool. On a simulated thread the simulation
//! sets the time, and all work runs on that thread.
//!
//! The simulation belongs to the thread and is not an argument, because code everywhere reads the
//! clock. Deadlines, pauses and ages use tokio's clock, which a simulation drives anyway.
//! [`Poller`] and [`BlockingPoller`] combine them to wait for a condition.

mod poll;

use std::cell::Cell;

use tokio::task::JoinError;

pub use self::poll::{BlockingPoller, Poller, TimedOut};
use crate::time::Timestamp;

thread_local! {
    static CLOCK: Cell<Option<fn() -> Timestamp>> = const { Cell::new(None) };
}

/// Makes this thread a simulated one, permanently.
pub fn enter_simulation(clock: fn() -> Timestamp) {
    CLOCK.set(Some(clock));
}

pub fn is_simulated() -> bool {
    CLOCK.get().is_some()
}

/// The simulated time; `None` outside a simulation.
pub(crate) fn now() -> Option<Timestamp> {
    CLOCK.get().map(|clock| clock())
}

/// Runs blocking or long work on another thread. In a simulation it runs at once on this thread,
/// because the timing of other threads differs from run to run.
///
/// # Errors
/// When the work panicked.
pub async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_simulated() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await
}
