//! Collects what the comparison of two releases finds: differences, and the requests that could not
//! be rehearsed (gaps).
//!
//! A run sends the plan's requests through one release. A difference may be chance, so this also
//! chooses the requests that a second run repeats, and checks which findings that run confirms.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::secret::KongText;
use kctl_protocol::rehearsal::{DifferenceKind, RehearsalGap, Severity};

use super::assumptions::Assumptions;
use super::outcome::{End, Outcome};
use super::upgrade::Case;
use super::{errors, severity};
use crate::details::MessageDetail;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::Call;

/// How many requests a second run repeats for a changed header or argument. A few are enough,
/// because a name that varies for one request is ignored for all.
const SUSPECTS_PER_NAME: usize = 8;
/// How many it repeats for each changed status or note (a difference of the lowest severity), if
/// configurations change. Such differences are intended, and most requests show them.
const SUSPECTS_PER_EFFECT: usize = 4;

/// What the new release does differently.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub severity: Severity,
    pub kind: DifferenceKind,
    pub cause: Cause,
    /// Such as `401 → 200`. The quote follows it.
    pub text: String,
    pub quote: Option<Quote>,
    /// The invented or missing parts of the rehearsal that may explain the difference.
    pub assumptions: Assumptions,
    /// Set if the difference is in a plugin's output: a call to a service, a write to a shared
    /// dictionary, a log line or a wait.
    pub output: Option<MessageDetail>,
}

/// Changes with the same cause share a line of the report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// An uncaught error at this place in the code.
    Error(String),
    /// Requests no longer end in this way: with this status, a broken answer, a timeout or a crash.
    Lost(End),
    /// Requests now end in this way.
    Gained(End),
    /// The former and the new outcome: the end, and whether the request passed or a plugin threw.
    Replaced(Outcome, Outcome),
    /// The text of a note, and the header, query argument or field that it names.
    Note(String, Option<String>),
}

/// Words of a plugin. They may hold secrets until the report masks them.
#[derive(Clone, Debug)]
pub(super) enum Quote {
    Error(Call),
    Panic(KongText),
    /// The names of headers, query arguments or fields.
    Names(Vec<String>),
    /// A line of an output. `secrets` has the configured values to mask in it.
    Line {
        text: KongText,
        secrets: Vec<String>,
    },
}

impl Change {
    pub fn note(kind: DifferenceKind, text: String, name: Option<String>) -> Self {
        Self {
            severity: Severity::Note,
            kind,
            cause: Cause::Note(text.clone(), name.clone()),
            text,
            quote: name.map(|name| Quote::Names(vec![name])),
            assumptions: Assumptions::new(),
            output: None,
        }
    }

    /// For an uncaught error in a timer, or outside of requests.
    pub fn for_background_error(call: &Call, assumptions: Assumptions) -> Self {
        Self {
            severity: if severity::proves_error(&assumptions) {
                Severity::Failure
            } else {
                Severity::Warning
            },
            kind: DifferenceKind::Error,
            cause: Cause::Error(errors::locate(call)),
            text: if call.is_timer { "in a timer" } else { "" }.into(),
            quote: Some(Quote::Error(call.clone())),
            assumptions,
            output: None,
        }
    }

    pub fn is_fault(&self) -> bool {
        matches!(
            self.kind,
            DifferenceKind::Error | DifferenceKind::ServerError | DifferenceKind::Hang
        )
    }

    /// Whether it stops the change, is an error or a hang, or lets a denied request pass.
    pub fn is_alarming(&self) -> bool {
        self.severity == Severity::Failure || self.is_fault() || self.kind == DifferenceKind::Opened
    }

    pub fn demote_failure(&mut self) {
        if self.severity == Severity::Failure {
            self.severity = Severity::Warning;
        }
    }
}

/// A change, and where it was seen.
#[derive(Debug)]
pub(super) struct Finding {
    pub change: Change,
    /// Such as `route pay`.
    pub place: String,
    /// The label of the request's route.
    pub route: Option<String>,
    /// The position of the request in the plan; `None` if the change concerns no single request.
    pub position: Option<usize>,
    /// It was a failure, but did not repeat.
    pub is_unconfirmed: bool,
}

impl Finding {
    pub fn is_failure(&self) -> bool {
        self.change.severity == Severity::Failure
    }

    /// The position of the request, if this is about its error, crash or hang.
    fn find_faulty_request(&self) -> Option<usize> {
        if self.change.is_fault() {
            self.position
        } else {
            None
        }
    }

    pub fn find_request<'a>(&self, plan: &'a RehearsalPlan) -> Option<&'a PlannedRequest> {
        plan.requests.get(self.position?)
    }

    /// Whether the finding may depend on the clock, through a timer, a queue or a rate limit's
    /// window. It then counts only if a second run of the new release repeats it.
    fn may_be_timing(&self, plan: &RehearsalPlan) -> bool {
        let is_repeated_request = self
            .find_request(plan)
            .and_then(PlannedRequest::series)
            .is_some();
        self.change.output.is_some() || (is_repeated_request && !self.change.is_alarming())
    }

    /// What must be equal for two runs to have the same finding.
    fn identify(&self) -> (Option<usize>, &Cause, &Option<MessageDetail>) {
        (self.position, &self.change.cause, &self.change.output)
    }

    /// Whether the request is a variant: kctl has derived it from another planned request.
    pub fn is_of_variant(&self, plan: &RehearsalPlan) -> bool {
        self.find_request(plan)
            .is_some_and(|request| request.variant.is_some())
    }
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub differences: Vec<Finding>,
    /// By the request's position in the plan.
    pub gaps: BTreeMap<usize, RehearsalGap>,
    /// Outputs that the rehearsal could not see. Their configuration still counts as rehearsed.
    pub remarks: Vec<RehearsalGap>,
    /// An upstream gets a request that it did not get before.
    pub changes_upstream: bool,
    /// See [`kctl_protocol::rehearsal::RehearsalReport::admits_clients`].
    pub admits_clients: bool,
}

impl Findings {
    /// Adds a change that concerns no single request.
    pub fn add(&mut self, place: String, change: Change) {
        self.differences.push(Finding {
            change,
            place,
            route: None,
            position: None,
            is_unconfirmed: false,
        });
    }

    /// Adds a change of the one request that `case` compares.
    pub fn add_for_request(&mut self, case: &Case<'_>, change: Change) {
        self.differences.push(Finding {
            change,
            place: case.name_route(),
            route: case.route.map(|route| route.label.clone()),
            position: Some(case.position),
            is_unconfirmed: false,
        });
    }

    pub fn extend(&mut self, other: Self) {
        self.differences.extend(other.differences);
        self.gaps.extend(other.gaps);
        self.remarks.extend(other.remarks);
        self.changes_upstream |= other.changes_upstream;
        self.admits_clients |= other.admits_clients;
    }

    /// Whether a second run of the new release has to confirm a finding.
    pub fn needs_confirmation(&self, plan: &RehearsalPlan) -> bool {
        let mut findings = self.differences.iter();
        findings.any(|finding| finding.is_failure() || finding.may_be_timing(plan))
    }

    /// Drops the findings that may be timing, and turns failures into warnings, unless `other_run`
    /// repeats them.
    pub fn confirm(mut self, other_run: Self, plan: &RehearsalPlan) -> Self {
        let repeated = BTreeSet::from_iter(other_run.differences.iter().map(Finding::identify));
        self.differences.retain(|finding| {
            !finding.may_be_timing(plan) || repeated.contains(&finding.identify())
        });
        self.demote_unconfirmed_failures(&other_run);
        self
    }

    /// Turns each failure into a warning, unless `other_run` has a failure with the same cause.
    /// That may be for another request, because a fault can strike at random. Any two faults of one
    /// request confirm each other too: a lack of memory may end as a hang, an error or a crash.
    fn demote_unconfirmed_failures(&mut self, other_run: &Self) {
        let causes = BTreeSet::from_iter(other_run.failures().map(|other| &other.change.cause));
        let positions = other_run
            .failures()
            .filter_map(Finding::find_faulty_request);
        let faulty_requests = BTreeSet::from_iter(positions);
        for finding in &mut self.differences {
            let has_broken_down_twice = finding
                .find_faulty_request()
                .is_some_and(|position| faulty_requests.contains(&position));
            let is_confirmed = has_broken_down_twice || causes.contains(&finding.change.cause);
            if finding.is_failure() && !is_confirmed {
                finding.change.demote_failure();
                finding.is_unconfirmed = true;
            }
        }
    }

    /// Turns all failures into warnings, for a user who accepts every finding.
    pub fn accept_failures(&mut self) {
        for finding in &mut self.differences {
            finding.change.demote_failure();
        }
    }

    /// Drops the gaps of each route and consumer that has a failure. Its configuration counts as
    /// rehearsed, even if a crash has prevented further requests.
    pub fn drop_gaps_beside_failures(&mut self, plan: &RehearsalPlan) {
        let failed: BTreeSet<_> = self
            .failures()
            .filter_map(|finding| {
                let request = finding.find_request(plan)?;
                Some((finding.place.clone(), request.consumer_id()))
            })
            .collect();
        self.gaps.retain(|position, gap| {
            !failed.contains(&(gap.place.clone(), plan.requests[*position].consumer_id()))
        });
    }

    /// Drops the differences in outputs on each route with a failure, which mostly causes them.
    pub fn drop_outputs_beside_failures(&mut self) {
        let failed = BTreeSet::from_iter(self.failures().map(|finding| finding.place.clone()));
        self.differences.retain(|finding| {
            finding.change.output.is_none()
                || finding.is_failure()
                || !failed.contains(&finding.place)
        });
    }

    fn failures(&self) -> impl Iterator<Item = &Finding> {
        self.differences
            .iter()
            .filter(|finding| finding.is_failure())
    }

    /// The positions in the plan of the requests that a second run needs, to tell each difference
    /// from chance.
    pub fn list_suspects(&self, plan: &RehearsalPlan) -> BTreeSet<usize> {
        let mut by_cause = BTreeMap::<&Cause, BTreeSet<usize>>::new();
        for finding in &self.differences {
            let positions = by_cause.entry(&finding.change.cause).or_default();
            positions.extend(finding.position);
        }
        let mut suspects = BTreeSet::from_iter(self.failures().filter_map(|found| found.position));
        for (cause, positions) in by_cause {
            let needed = match cause {
                Cause::Note(..) | Cause::Replaced(..) if plan.changes_configs() => {
                    SUSPECTS_PER_EFFECT
                }
                Cause::Note(_, Some(_)) => SUSPECTS_PER_NAME,
                _ => positions.len(),
            };
            suspects.extend(positions.into_iter().take(needed));
        }
        suspects
    }
}
