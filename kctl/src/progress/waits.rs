//! Decides which waits get a line, where output cannot be redrawn.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::WaitingOn;
use tokio::time::Instant;

/// How long a log stays silent before it says which ordinary work is in progress.
const PATIENCE: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Waits {
    patience: Duration,
    last_line: Instant,
    explained: BTreeSet<String>,
}

impl Waits {
    /// `timeout` is how long the command waits; it explains the wait before it gives up.
    pub fn new(timeout: Option<Duration>) -> Self {
        let patience = timeout.map_or(PATIENCE, |timeout| PATIENCE.min(timeout / 2));
        Self {
            patience,
            last_line: Instant::now(),
            explained: BTreeSet::new(),
        }
    }

    /// For a command without bars: a person at a terminal sees every wait at once.
    pub fn without_bars(timeout: Option<Duration>) -> Self {
        Self::new(if io::stderr().is_terminal() {
            Some(Duration::ZERO)
        } else {
            timeout
        })
    }

    /// Notes that the command has printed progress.
    pub fn advanced(&mut self) {
        self.last_line = Instant::now();
    }

    /// As [`Self::is_due`], and once more whenever a wait that was explained gets another cause.
    pub fn is_news(&mut self, place: &str, wait: &WaitingOn) -> bool {
        let reason = Code::parse(&wait.reason);
        let was_explained = self.explained.contains(&format!("{place} {reason}"));
        let is_due = self.is_due(place, &reason, &wait.node);

        // A wait that only counts is the same wait.
        let cause = wait.message.replace(|c: char| c.is_ascii_digit(), "");
        let is_new = (is_due || was_explained)
            && self.explained.insert(format!("{place} {reason}: {cause}"));
        is_due || is_new && reason != Code::IN_PROGRESS
    }

    /// Whether to explain a wait now; true once for each `place`. An obstacle is due at once and for each node, ordinary work only
    /// if it lasts.
    pub fn is_due(&mut self, place: &str, reason: &Code, node: &str) -> bool {
        if !is_ordinary(reason) {
            return self.explained.insert(format!("{place} {reason} {node}"));
        }
        let is_due = self.last_line.elapsed() >= self.patience
            && self.explained.insert(format!("{place} {reason}"));
        if is_due {
            self.advanced();
        }
        is_due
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
