//! The one way to wait for a condition. Tests of other crates include this file.

use std::cell::RefCell;
use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Far more than a busy machine needs for any step, so that only a fault reaches it.
const DEADLINE: Duration = Duration::from_secs(180);
/// The pause between two looks grows from the first to the second. Most looks start a process, and a long wait would
/// otherwise take the processor from what it waits for.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(400));

thread_local! {
    /// What the current look has seen, for each wait of this thread, the innermost last.
    static SEEN: RefCell<Vec<Vec<String>>> = const { RefCell::new(Vec::new()) };
}

/// How long a test waits for anything.
pub fn deadline() -> Duration {
    stretched(DEADLINE)
}

/// Multiplies by `KCTL_TEST_TIME_FACTOR`.
fn stretched(time: Duration) -> Duration {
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

/// Returns `value`, and keeps it for the message of the wait that is looking. The helpers that run commands and send
/// requests call this themselves.
pub fn saw<T: Debug>(value: T) -> T {
    SEEN.with_borrow_mut(|waits| waits.last_mut().map(|seen| seen.push(format!("{value:?}"))));
    value
}

/// Polls `probe` until it returns a value.
///
/// # Panics
/// After the [`deadline`], with `what` and all that the last look [`saw`].
#[track_caller]
pub fn until<T>(what: &str, probe: impl FnMut() -> Option<T>) -> T {
    within(DEADLINE, what, probe)
}

/// Like [`until`], where a later result would be wrong: a time-out of the product would bring it about too.
#[track_caller]
pub fn within<T>(limit: Duration, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let wait = Wait::begin(what, limit);
    loop {
        if let Some(value) = probe() {
            return value;
        }
        std::thread::sleep(wait.pause());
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
        tokio::time::sleep(wait.pause()).await;
    }
}

struct Wait<'a> {
    what: &'a str,
    begun: Instant,
    limit: Duration,
}

impl<'a> Wait<'a> {
    fn begin(what: &'a str, limit: Duration) -> Self {
        let limit = stretched(limit);
        SEEN.with_borrow_mut(|waits| waits.push(Vec::new()));
        Self {
            what,
            begun: Instant::now(),
            limit,
        }
    }

    /// The time until the next look.
    #[track_caller]
    fn pause(&self) -> Duration {
        let seen = SEEN
            .with_borrow_mut(|waits| waits.last_mut().map(std::mem::take))
            .unwrap_or_default();
        let waited = self.begun.elapsed();
        let last: String = seen
            .iter()
            .flat_map(|value| ["\nlast saw: ", value])
            .collect();
        assert!(
            waited < self.limit,
            "waited {waited:.1?} for {}{last}",
            self.what
        );
        (waited / 4).clamp(PAUSE.0, PAUSE.1)
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        SEEN.with_borrow_mut(Vec::pop);
    }
}
