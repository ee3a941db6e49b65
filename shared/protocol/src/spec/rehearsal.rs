//! What the leader asks of a rehearsal, and what the agent reports.
//!
//! A rehearsal sends the same requests through the former and the new release of a plugin, in
//! temporary Kongs without a network. One node of a group runs it before any node reloads.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::intent::{Effect, IntendedEffects};
use crate::probe::Probe;
use crate::word_enum;

/// The request to rehearse the upgrade of one plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalTask {
    /// The user's own test requests, from `--probe`.
    pub probes: Vec<Probe>,
    pub intended: IntendedEffects,
}

/// The result for one plugin. It has names, but no values of headers, bodies or configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalReport {
    /// The plugin's enabled configurations in Kong. 0 for an unused plugin, and also if they could
    /// not be read; then `gaps` says so.
    pub configurations: u32,
    /// How many of them were rehearsed. One rehearsal counts for all equal configurations.
    pub rehearsed: u32,
    /// The most severe first; at most [`Self::MAX_DIFFERENCES`].
    pub differences: Vec<Difference>,
    /// How many differences are beyond that limit.
    pub omitted: u32,
    /// What was not rehearsed; at most [`Self::MAX_GAPS`].
    pub gaps: Vec<RehearsalGap>,
    /// `None` if they were not measured, as for a plugin in Go.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_lines: Option<ChangedLines>,
    /// The time limit ended the rehearsal, so another one may find more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_short: bool,
    /// Both releases denied or failed every request, so their real work was not compared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub none_passed: bool,
    /// Everything was tested, and the upstreams get the same requests as before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spares_upstreams: bool,
    /// A client that was denied now passes with a credential that the configuration names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub admits_clients: bool,
}

/// The lines of code that the new release adds, changes or removes, and which of them ran.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedLines {
    pub total: u32,
    pub ran: u32,
    /// The lines that did not run, in at most [`Self::MAX_RANGES`] ranges.
    pub not_run: Vec<LineRange>,
}

impl ChangedLines {
    pub const MAX_RANGES: usize = 30;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineRange {
    /// Such as `handler.lua`.
    pub file: String,
    pub first: u32,
    pub last: u32,
    /// How many changed lines of code it has.
    pub count: u32,
    /// The new release removes these lines, and the former release did not run them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
    /// No test request can reach them: they depend on a service, a configuration or Kong's phase.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_beyond_probes: bool,
}

impl RehearsalReport {
    /// The report is replicated with its operation, so it has to stay small.
    pub const MAX_DIFFERENCES: usize = 20;
    pub const MAX_GAPS: usize = 10;

    /// The report of a rehearsal that could not run.
    pub fn not_rehearsed(configurations: u32, reason: impl Into<String>) -> Self {
        Self {
            configurations,
            gaps: vec![RehearsalGap {
                place: String::new(),
                reason: reason.into(),
            }],
            ..Self::default()
        }
    }

    /// The effects that it has shown to be what the configurations ask for.
    pub fn intent(&self) -> IntendedEffects {
        IntendedEffects {
            open: self.admits_clients,
            ..IntendedEffects::default()
        }
    }

    /// Whether an upstream gets other requests, and no request is newly denied.
    pub fn only_changes_upstream_requests(&self) -> bool {
        let mut kinds = self.differences.iter().map(|difference| difference.kind);
        !self.spares_upstreams
            && !self.differences.is_empty()
            && kinds.all(|kind| kind != DifferenceKind::Denied)
    }

    /// Turns the failures into warnings that `intended` allows.
    pub fn accept(&mut self, intended: IntendedEffects) {
        for difference in &mut self.differences {
            if difference.severity == Severity::Failure && !difference.kind.stops(intended) {
                difference.severity = Severity::Warning;
            }
        }
    }

    /// The differences that stop the change.
    pub fn failures(&self) -> impl Iterator<Item = &Difference> {
        self.differences
            .iter()
            .filter(|difference| difference.severity == Severity::Failure)
    }
}

/// One way in which the new release treats requests differently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    pub severity: Severity,
    pub kind: DifferenceKind,
    /// Such as `route pay`.
    pub place: String,
    /// Such as `GET without credentials`; empty if it concerns no single request.
    pub request: String,
    /// Such as `401 → 200`.
    pub change: String,
    /// How many other requests show the same change.
    pub repeats: u32,
    /// What the rehearsal had to invent to get this result, such as `the upstream answers 404
    /// without a body`. A difference without assumptions is certain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assumptions: Vec<String>,
    /// A shell command that sends the request; empty if it concerns no single request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub command: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.place)?;
        if !self.request.is_empty() {
            write!(f, ", {}", self.request)?;
        }
        write!(
            f,
            ": {}{}",
            self.change,
            describe_assumptions(&self.assumptions)
        )?;
        if self.repeats > 0 {
            write!(f, " (and {} more like it)", self.repeats)?;
        }
        Ok(())
    }
}

/// The end of a sentence, such as `, if the upstream answers 404`; empty without assumptions.
pub(crate) fn describe_assumptions(assumptions: &[String]) -> String {
    if assumptions.is_empty() {
        return String::new();
    }
    format!(", if {}", assumptions.join(" and "))
}

word_enum! {
    /// The most severe first.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    pub enum Severity {
        /// It stops the upgrade.
        Failure = "failure",
        Warning = "warning",
        Note = "note",
    }
}

word_enum! {
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    pub enum DifferenceKind {
        /// A denied request now passes.
        Opened = "opened",
        /// A new uncaught error, crash or incomplete response.
        Error = "error",
        /// A new 5xx that a plugin has chosen.
        ServerError = "5xx",
        /// A request gets no answer in time.
        Hang = "hang",
        /// A request that passed now gets a 4xx, or a redirect to a login.
        Denied = "denied",
        Status = "status",
        /// The plugin sleeps much longer or shorter.
        Wait = "wait",
        /// The plugin has another place among the plugins of a route.
        Order = "order",
        /// The upstream's address, or the method or path that it gets.
        Target = "target",
        Header = "header",
        Body = "body",
        /// What the plugin sends to services, writes to shared dictionaries or logs.
        Output = "output",
    }
}

impl DifferenceKind {
    /// What such a difference may do to clients.
    pub fn effect(self) -> Option<Effect> {
        match self {
            Self::Opened => Some(Effect::Opening),
            Self::Error => Some(Effect::Fault),
            Self::ServerError => Some(Effect::ServerErrors),
            Self::Hang | Self::Wait => Some(Effect::Slowness),
            Self::Denied => Some(Effect::LockOut),
            Self::Status
            | Self::Order
            | Self::Target
            | Self::Header
            | Self::Body
            | Self::Output => None,
        }
    }

    /// Whether such a difference stops a change, once it is known to count.
    pub fn stops(self, intended: IntendedEffects) -> bool {
        !intended.findings && self.effect().is_none_or(|effect| intended.stops(effect))
    }
}

/// A part that was not rehearsed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalGap {
    /// Such as `route pay and 3 more`; empty for the whole rehearsal.
    pub place: String,
    /// Such as `my-auth needs the network`.
    pub reason: String,
}

impl fmt::Display for RehearsalGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.place.is_empty() {
            write!(f, "{}: ", self.place)?;
        }
        write!(f, "not rehearsed, because {}", self.reason)
    }
}
