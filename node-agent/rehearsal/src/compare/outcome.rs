//! Reduces what Kong did with a request to its *outcome*: how it ended for the client, whether it
//! got through, and whether a plugin threw. Headers and bodies are no part of it.

use std::fmt;

use super::errors;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::{ClientResponse, Exchange};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outcome {
    pub end: End,
    /// The request reached the upstream, or another plugin that serves it in the upstream's place.
    pub has_passed: bool,
    /// The client got the upstream's own status.
    is_relayed: bool,
    /// A plugin had an uncaught error; see [`errors::find`].
    pub has_thrown: bool,
}

/// What the client got: a [`ClientResponse`] without its headers and body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Status(u16),
    Broken,
    TimedOut,
    Crashed,
}

impl Outcome {
    pub fn of(exchange: &Exchange, plan: &RehearsalPlan, request: &PlannedRequest) -> Self {
        let tested_plugin = request.plugin.as_str();
        let end = match exchange.answer {
            ClientResponse::Response { status, .. } => End::Status(status),
            ClientResponse::Broken => End::Broken,
            ClientResponse::TimedOut => End::TimedOut,
            ClientResponse::Crashed => End::Crashed,
        };
        let is_served_by_other = matches!(end, End::Status(200..300))
            && exchange
                .answered_by()
                .is_some_and(|name| name != tested_plugin);
        Self {
            end,
            has_passed: exchange.upstream.is_some() || is_served_by_other,
            is_relayed: exchange.upstream.is_some()
                && end == End::Status(request.stubs.upstream.status),
            has_thrown: errors::find(exchange, plan, tested_plugin).is_some(),
        }
    }

    /// The same outcome for every status that comes from the upstream.
    pub fn generalize(mut self) -> Self {
        if self.is_relayed {
            self.end = End::Status(200);
        }
        self
    }

    /// Whether it has an uncaught error, a crash, a hang or a failure that `former` lacks.
    pub fn is_worse_than(self, former: Self) -> bool {
        let is_fatal = matches!(self.end, End::Crashed | End::TimedOut);
        (self.has_thrown && !former.has_thrown)
            || (is_fatal && self.end != former.end)
            || (self.is_failure() && !former.is_failure())
    }

    /// The client got a 5xx from Kong itself, or no answer.
    pub fn is_failure(self) -> bool {
        !matches!(self.end, End::Status(..500)) && !self.is_relayed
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

    /// The client got any 4xx from Kong itself.
    pub fn is_rejected(self) -> bool {
        matches!(self.end, End::Status(400..500)) && !self.is_relayed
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
