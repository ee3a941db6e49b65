//! Decides when a command prints why it waits, so that a log gets no repeated lines.
//!
//! An *ordinary* wait is part of every healthy change, and is printed only after a long silence.
//! Any other wait is an *obstacle*, such as a held node, and is printed at once. Each is printed
//! once per `stage`, a text by which the caller names how far its work is.
//!
//! The waits of a [watch](super::watch) are ordinary, but printed at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::WaitingOn;
use tokio::time::Instant;

use super::watch::{WatchLines, is_part_of_watch};

/// How long a log stays silent before it says which ordinary work is in progress.
const MAX_SILENCE: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct WaitThrottle {
    max_silence: Duration,
    last_line_at: Instant,
    printed_ordinary_waits: BTreeSet<WaitKey>,
    /// Each with the name of its node.
    printed_obstacles: BTreeSet<(WaitKey, String)>,
    printed_messages: BTreeSet<(WaitKey, String)>,
    watches: BTreeMap<WaitKey, WatchLines>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WaitKey {
    stage: String,
    reason: Code,
}

impl WaitKey {
    fn new(stage: &str, reason: &Code) -> Self {
        Self {
            stage: stage.to_owned(),
            reason: reason.clone(),
        }
    }
}

impl WaitThrottle {
    /// `timeout` is how long the command waits; it explains the wait before it gives up.
    pub fn new(timeout: Option<Duration>) -> Self {
        let max_silence = timeout.map_or(MAX_SILENCE, |timeout| MAX_SILENCE.min(timeout / 2));
        Self {
            max_silence,
            last_line_at: Instant::now(),
            printed_ordinary_waits: BTreeSet::new(),
            printed_obstacles: BTreeSet::new(),
            printed_messages: BTreeSet::new(),
            watches: BTreeMap::new(),
        }
    }

    /// For a command without progress bars: on a terminal, it prints ordinary waits at once too.
    pub fn without_bars(timeout: Option<Duration>) -> Self {
        let mut throttle = Self::new(timeout);
        if io::stderr().is_terminal() {
            throttle.max_silence = Duration::ZERO;
        }
        throttle
    }

    /// Notes that the command has printed progress.
    pub fn note_progress(&mut self) {
        self.last_line_at = Instant::now();
    }

    /// Whether to print a wait now; if so, it counts as printed. An obstacle is printed for each
    /// node.
    pub fn should_print(&mut self, stage: &str, reason: &Code, node: &str) -> bool {
        let key = WaitKey::new(stage, reason);
        if !is_ordinary(reason) {
            return self.printed_obstacles.insert((key, node.to_owned()));
        }
        if self.last_line_at.elapsed() < self.max_silence {
            return false;
        }
        let is_new = self.printed_ordinary_waits.insert(key);
        if is_new {
            self.note_progress();
        }
        is_new
    }

    /// Like [`Self::should_print`], but an ordinary wait is printed again if its message changes.
    pub fn should_print_update(&mut self, stage: &str, wait: &WaitingOn) -> bool {
        let reason = Code::parse(&wait.reason);
        let key = WaitKey::new(stage, &reason);
        if is_part_of_watch(wait) {
            return self.watches.entry(key).or_default().should_print(wait);
        }
        if self.printed_ordinary_waits.contains(&key) {
            let is_new_message = self.record_message(key, &wait.message);
            // A new message of `IN_PROGRESS` is only progress, not a new reason to wait.
            return is_new_message && reason != Code::IN_PROGRESS;
        }

        let is_due = self.should_print(stage, &reason, &wait.node);
        if is_due {
            self.record_message(key, &wait.message);
        }
        is_due
    }

    /// Returns whether the message is new. Digits do not count, because they may be a counter.
    fn record_message(&mut self, key: WaitKey, message: &str) -> bool {
        let without_digits = message.replace(|c: char| c.is_ascii_digit(), "");
        self.printed_messages.insert((key, without_digits))
    }
}

/// Whether a wait is part of every healthy change, and ends by itself.
pub fn is_ordinary(reason: &Code) -> bool {
    matches!(
        reason,
        Code::IN_PROGRESS
            | Code::BATCH_BEHIND
            | Code::DATA_PLANE_BEHIND
            | Code::OLD_WORKERS
            | Code::PROPAGATION
            | Code::SCANNING
            | Code::WATCHING_TRAFFIC
    )
}
