//! Reduces an exchange to its *outcome*, and decides how severe a change of outcome is.

use std::fmt;

use kctl_shared::rehearsal::{DifferenceKind, Severity};

use super::report::Change;
use super::requests::Pair;
use super::{Upgrade, secrets};
use crate::plan::{Origin, Request};
use crate::run::{Answer, Call, Exchange, Phase};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outcome {
    end: End,
    /// The request reached the upstream, or another plugin that serves it in the upstream's place.
    has_passed: bool,
    has_thrown: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Status(u16),
    Broken,
    TimedOut,
    Crashed,
}

impl Outcome {
    /// `plugin` is the tested one.
    pub fn of(exchange: &Exchange, plugin: &str) -> Self {
        let end = match exchange.answer {
            Answer::Response { status, .. } => End::Status(status),
            Answer::Broken => End::Broken,
            Answer::TimedOut => End::TimedOut,
            Answer::Crashed => End::Crashed,
        };
        let is_served_by_other = matches!(end, End::Status(200..300))
            && exchange.answered_by().is_some_and(|name| name != plugin);
        Self {
            end,
            has_passed: exchange.upstream.is_some() || is_served_by_other,
            has_thrown: find_error(exchange, plugin).is_some(),
        }
    }

    /// The client got a 5xx, or no answer.
    pub fn is_failure(self) -> bool {
        !matches!(self.end, End::Status(..500))
    }

    /// A failure that no plugin has chosen.
    pub fn is_breakdown(self) -> bool {
        match self.end {
            End::Status(_) => self.is_failure() && self.has_thrown,
            End::Broken | End::TimedOut | End::Crashed => true,
        }
    }

    fn is_denied(self) -> bool {
        matches!(self.end, End::Status(401 | 403)) && !self.has_passed
    }

    fn is_rejected(self) -> bool {
        matches!(self.end, End::Status(400..500))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.end {
            End::Status(status) => write!(f, "{status}"),
            End::Broken => f.write_str("no response or an incomplete body"),
            End::TimedOut => f.write_str("no answer in time"),
            End::Crashed => f.write_str("a crash"),
        }
    }
}

/// The first uncaught error that the rehearsal itself has not caused. That of another plugin than
/// `plugin` counts only if it affects the answer.
pub(super) fn find_error<'a>(exchange: &'a Exchange, plugin: &str) -> Option<&'a Call> {
    exchange.calls.iter().find(|call| {
        let affects_answer = !call.is_timer && call.phase != Phase::Log;
        call.error.is_some() && call.need.is_none() && (call.plugin == plugin || affects_answer)
    })
}

impl Upgrade<'_> {
    /// Rates and words the change of a request whose outcomes differ.
    pub(super) fn classify(&self, request: &Request, pair: Pair<'_>) -> Change {
        let former = Outcome::of(pair.former, self.plugin);
        let new = Outcome::of(pair.new, self.plugin);
        let kind = choose_kind(former, new);

        // With `--probe-status`, the user has asked for this very answer.
        let is_expected = request.head.status.map(End::Status) == Some(new.end) && !new.has_thrown;
        let severity = match kind {
            DifferenceKind::Status if former.has_passed == new.has_passed => Severity::Note,
            _ if is_expected => Severity::Warning,
            DifferenceKind::Error => Severity::Failure,
            DifferenceKind::Opened if !self.intended.open => Severity::Failure,
            DifferenceKind::Hang if !self.intended.slower => Severity::Failure,
            // Real clients may have the credential that a generated request lacks.
            DifferenceKind::Denied
                if request.origin == Origin::Probe && !self.intended.rejections =>
            {
                Severity::Failure
            }
            _ => Severity::Warning,
        };

        let text = match self.describe_cause(pair.new) {
            Some(cause) => format!("{former} → {new}, {cause}"),
            None if former.end != new.end => format!("{former} → {new}"),
            None if former.has_thrown => format!("{new}, and no uncaught error any more"),
            None if new.has_passed => format!("{new}, but it now reaches the upstream"),
            None => format!("{new}, but it no longer reaches the upstream"),
        };
        Change::new(severity, kind, text)
    }

    fn describe_cause(&self, exchange: &Exchange) -> Option<String> {
        // After a panic in Go, Kong's own error only says that the connection broke.
        if exchange.answer == Answer::Crashed
            && let Some(panic) = exchange
                .log
                .lines()
                .find(|line| line.starts_with("panic: "))
        {
            return Some(secrets::scrub(self.plan, panic));
        }
        find_error(exchange, self.plugin).map(|call| secrets::describe_error(self.plan, call))
    }
}

fn choose_kind(former: Outcome, new: Outcome) -> DifferenceKind {
    let has_new_error = new.has_thrown && !former.has_thrown;
    let has_new_crash = new.end == End::Crashed && former.end != End::Crashed;
    if has_new_error || has_new_crash {
        DifferenceKind::Error
    } else if new.end == End::TimedOut {
        DifferenceKind::Hang
    } else if new.is_failure() && !former.is_failure() {
        DifferenceKind::Error
    } else if former.is_denied() && new.has_passed {
        DifferenceKind::Opened
    } else if new.is_rejected() && !former.is_rejected() && !former.is_failure() {
        DifferenceKind::Denied
    } else {
        DifferenceKind::Status
    }
}
