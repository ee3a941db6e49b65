//! Reduces what Kong did with a request to its *outcome*: how it ended for the client, whether it
//! got through, and whether a plugin threw. Headers and bodies are no part of it.

use std::fmt;

use crate::run::{Answer, Call, Exchange, Phase};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outcome {
    pub end: End,
    /// The request reached the upstream, or another plugin that serves it in the upstream's place.
    pub has_passed: bool,
    /// A plugin had an uncaught error; see [`find_error`].
    pub has_thrown: bool,
}

/// What the client got: an [`Answer`] without its headers and body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Status(u16),
    Broken,
    TimedOut,
    Crashed,
}

impl Outcome {
    pub fn of(exchange: &Exchange, tested_plugin: &str) -> Self {
        let end = match exchange.answer {
            Answer::Response { status, .. } => End::Status(status),
            Answer::Broken => End::Broken,
            Answer::TimedOut => End::TimedOut,
            Answer::Crashed => End::Crashed,
        };
        let is_served_by_other = matches!(end, End::Status(200..300))
            && exchange
                .answered_by()
                .is_some_and(|name| name != tested_plugin);
        Self {
            end,
            has_passed: exchange.upstream.is_some() || is_served_by_other,
            has_thrown: find_error(exchange, tested_plugin).is_some(),
        }
    }

    /// The client got a 5xx, or no answer.
    pub fn is_failure(self) -> bool {
        !matches!(self.end, End::Status(..500))
    }

    /// The request failed by an uncaught error, a hang or a crash. A 5xx that a plugin sends on
    /// purpose is no breakdown.
    pub fn is_breakdown(self) -> bool {
        match self.end {
            End::Status(_) => self.is_failure() && self.has_thrown,
            End::Broken | End::TimedOut | End::Crashed => true,
        }
    }

    /// Kong itself refused the client's credentials, or their absence.
    pub fn is_denied(self) -> bool {
        matches!(self.end, End::Status(401 | 403)) && !self.has_passed
    }

    /// The client got any 4xx.
    pub fn is_rejected(self) -> bool {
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

/// Finds the first call of a plugin's code with an uncaught error that may be due to the tested
/// plugin.
pub(super) fn find_error<'a>(exchange: &'a Exchange, tested_plugin: &str) -> Option<&'a Call> {
    exchange
        .calls
        .iter()
        .find(|call| may_be_error_of(call, tested_plugin))
}

fn may_be_error_of(call: &Call, tested_plugin: &str) -> bool {
    // `need` names something that the call needed and the rehearsal denied, such as the network.
    let is_caused_by_rehearsal = call.need.is_some();
    if call.error.is_none() || is_caused_by_rehearsal {
        return false;
    }
    // Another plugin may throw because of what the tested one did to the request. That counts only
    // if the client can notice it.
    call.plugin == tested_plugin || affects_answer(call)
}

fn affects_answer(call: &Call) -> bool {
    !call.is_timer && call.phase != Phase::Log
}
