//! The one way to wait for a condition. Tests of other crates include this file.
//!
//! [`until`] calls a probe until it returns a value. The probe can record the values that it reads.
//! If the wait times out, its panic shows the values of the last attempt.

use std::cell::RefCell;
use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Far more than a busy machine needs for any step, so that only a fault reaches it.
const DEADLINE: Duration = Duration::from_mins(3);
/// The pause between two attempts grows with the time waited. Most probes start a process, and a
/// long wait would otherwise take the processor from the work that it waits for.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(400);

thread_local! {
    /// The values that the current attempt has recorded. Waits can nest, so this is a stack with
    /// one list for each wait, the innermost last.
    static OBSERVATIONS: RefCell<Vec<Vec<String>>> = const { RefCell::new(Vec::new()) };
}

/// How long a test waits for anything.
pub fn deadline() -> Duration {
    apply_time_factor(DEADLINE)
}

/// Multiplies by `KCTL_TEST_TIME_FACTOR`.
fn apply_time_factor(time: Duration) -> Duration {
    let Ok(text) = std::env::var("KCTL_TEST_TIME_FACTOR") else {
        return time;
    };
    let factor = text
        .parse::<f64>()
        .ok()
        .filter(|factor| factor.is_finite() && *factor > 0.0);
    time.mul_f64(
        factor.unwrap_or_else(|| panic!("KCTL_TEST_TIME_FACTOR={text} is not a number above 0")),
    )
}

/// Records `value` for the timeout message of the current wait, if any, and returns it. The
/// fixtures that run commands and send requests call this themselves.
pub fn record_observation<T: Debug>(value: T) -> T {
    OBSERVATIONS.with_borrow_mut(|waits| {
        if let Some(values) = waits.last_mut() {
            values.push(format!("{value:?}"));
        }
    });
    value
}

/// Polls `probe` until it returns a value.
///
/// # Panics
/// After the [`deadline`], with `what` and the values that the last attempt recorded.
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    within(DEADLINE, what, probe)
}

/// Like [`until`], with a limit of its own. Use it where a later result would prove nothing,
/// because one of the product's timeouts would cause it too.
#[track_caller]
pub fn within<T>(limit: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let wait = Wait::begin(what, limit);
    loop {
        if let Some(value) = probe() {
            return value;
        }
        std::thread::sleep(wait.next_pause());
    }
}

/// Like [`until`], in the main task of an asynchronous test.
pub async fn until_async<T, F>(what: &str, mut probe: impl FnMut() -> F) -> T
where
    F: Future<Output = Option<T>>,
{
    let wait = Wait::begin(what, DEADLINE);
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        tokio::time::sleep(wait.next_pause()).await;
    }
}

struct Wait<'a> {
    what: &'a str,
    started_at: Instant,
    limit: Duration,
}

impl<'a> Wait<'a> {
    fn begin(what: &'a str, limit: Duration) -> Self {
        let limit = apply_time_factor(limit);
        OBSERVATIONS.with_borrow_mut(|waits| waits.push(Vec::new()));
        Self {
            what,
            started_at: Instant::now(),
            limit,
        }
    }

    /// Ends a failed attempt and returns the pause before the next one. Panics after the limit.
    #[track_caller]
    fn next_pause(&self) -> Duration {
        let values = OBSERVATIONS
            .with_borrow_mut(|waits| waits.last_mut().map(std::mem::take))
            .unwrap_or_default();
        let elapsed = self.started_at.elapsed();
        let observations: String = values
            .iter()
            .flat_map(|value| ["\nlast saw: ", value])
            .collect();
        assert!(
            elapsed < self.limit,
            "waited {elapsed:.1?} for {}{observations}",
            self.what
        );
        (elapsed / 4).clamp(MIN_PAUSE, MAX_PAUSE)
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        OBSERVATIONS.with_borrow_mut(Vec::pop);
    }
}
