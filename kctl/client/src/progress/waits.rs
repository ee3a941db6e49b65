//! Decides when a command prints why it waits, so that a log gets no repeated lines.
//!
//! A routine wait, which every healthy change has, goes to the status line of a terminal, and to a
//! log only after a long silence. Any other, such as for a node that a user has put on hold, is
//! printed at once. Each is printed once per `stage`, the caller's name for how far its work is.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::WaitingOn;
use kctl_protocol::report::ReportDetail;

use crate::note;
use crate::options::ProgressStyle;
use crate::output::{detail, terminal};

/// How long a log stays silent before it says which routine work is in progress.
const MAX_SILENCE: Duration = Duration::from_secs(20);

/// Whether steps that went well get lines of their own.
pub(super) fn prints_every_step(style: ProgressStyle) -> bool {
    style == ProgressStyle::Plain
        || (style == ProgressStyle::Auto && detail() == ReportDetail::Full)
}

#[derive(Debug)]
pub struct WaitThrottle {
    style: ProgressStyle,
    max_silence: Duration,
    last_line_at: Instant,
    /// Stage, reason and subject of each printed wait. The subject is the message of a routine
    /// wait, and the node of any other.
    printed: BTreeSet<(String, Code, String)>,
}

impl WaitThrottle {
    /// The silence lasts at most half of `timeout`, so the command says why before it gives up.
    pub fn new(style: ProgressStyle, timeout: Option<Duration>) -> Self {
        Self {
            style,
            max_silence: timeout.map_or(MAX_SILENCE, |timeout| MAX_SILENCE.min(timeout / 2)),
            last_line_at: Instant::now(),
            printed: BTreeSet::new(),
        }
    }

    pub fn note_progress(&mut self) {
        self.last_line_at = Instant::now();
    }

    /// Shows that routine work is in progress.
    pub fn show_work(&mut self, message: &str) {
        let wait = WaitingOn {
            reason: Code::IN_PROGRESS.into(),
            message: message.to_owned(),
            ..WaitingOn::default()
        };
        self.show(&wait);
    }

    /// Shows the wait of a command that has a single stage.
    pub fn show(&mut self, wait: &WaitingOn) {
        if !matches!(self.style, ProgressStyle::Auto | ProgressStyle::Plain) {
            return;
        }
        if self.should_print_update("", wait) {
            note!("… {}", wait.message);
        } else if self.style == ProgressStyle::Auto {
            terminal::show_status(&wait.message);
        }
    }

    /// Whether to print a wait now; if so, it counts as printed.
    pub(super) fn should_print_update(&mut self, stage: &str, wait: &WaitingOn) -> bool {
        let reason = Code::parse(&wait.reason);
        if !is_routine_wait(&reason) {
            return self
                .printed
                .insert((stage.to_owned(), reason, wait.node.clone()));
        }

        // Where every step gets a line, these two waits get one too.
        let is_like_step = matches!(reason, Code::PROPAGATION | Code::WATCHING_TRAFFIC);
        // The advice on old workers does not fit into the status line.
        let is_in_status_line = self.style == ProgressStyle::Auto
            && terminal::can_show_status()
            && reason != Code::OLD_WORKERS;
        let is_long = !is_in_status_line && self.last_line_at.elapsed() >= self.max_silence;
        let is_due = is_long || (is_like_step && prints_every_step(self.style));
        // Without its digits, a message that counts up is printed only once.
        let message = wait.message.replace(|c: char| c.is_ascii_digit(), "");
        let is_new = is_due && self.printed.insert((stage.to_owned(), reason, message));
        if is_new {
            self.note_progress();
        }
        is_new
    }
}

/// Whether a wait is part of every healthy change, and ends by itself.
pub fn is_routine_wait(reason: &Code) -> bool {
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
