//! Groups the differences that a rehearsal found by their cause, and writes one line of the report
//! for each group, with the request that shows it best.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::rehearsal::Difference;

use super::findings::{Cause, Finding, Quote};
use super::report::{count, shorten};
use super::secrets::Mask;
use crate::details::MessagePart;
use crate::explore;
use crate::plan::RehearsalPlan;
use crate::stubs::StubAnswers;

const MAX_NAMED_ROUTES: usize = 10;

/// The findings of one cause.
pub(super) struct Group {
    example: Finding,
    /// How many other requests show the cause. A request and its edited variants count as one.
    repeats: u32,
    /// The routes with this cause besides the example's. Only a change of configurations has them,
    /// and `repeats` is then 0.
    other_routes: BTreeSet<String>,
}

/// The clients that see a change, from the most to the fewest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Audience {
    Everybody,
    Consumers,
    /// Only clients whose requests are like a variant, an edited copy of a planned request.
    SpecialRequests,
}

/// Returns the most severe group first.
pub(super) fn group(plan: &RehearsalPlan, findings: Vec<Finding>) -> Vec<Group> {
    let mut by_cause = BTreeMap::<Cause, Vec<Finding>>::new();
    for finding in findings {
        let cause = finding.change.cause.clone();
        by_cause.entry(cause).or_default().push(finding);
    }
    let mut groups = Vec::<Group>::new();
    for group in by_cause
        .into_values()
        .flat_map(|findings| split_by_audience(plan, findings))
        .filter_map(|findings| Group::of(plan, findings))
    {
        if !groups.iter_mut().any(|earlier| earlier.try_merge(&group)) {
            groups.push(group);
        }
    }
    groups.sort_by_key(|group| {
        let change = &group.example.change;
        (
            change.severity,
            change.kind,
            change.assumptions.len(),
            has_varied_stubs(plan, &group.example),
        )
    });
    groups
}

/// Splits the findings of one cause by the clients that see it. This applies only if configurations
/// change, and the cause is another outcome, such as `401 → 200`.
///
/// A line of the report shows one example request for all its routes. So a route that changes only
/// for consumers must not share a line with a route that changes for everybody.
fn split_by_audience(plan: &RehearsalPlan, findings: Vec<Finding>) -> Vec<Vec<Finding>> {
    let is_outcome_replaced = findings
        .iter()
        .all(|finding| matches!(finding.change.cause, Cause::Replaced(..)));
    if !plan.changes_configs() || !is_outcome_replaced {
        return vec![findings];
    }
    let mut by_place = BTreeMap::<String, Vec<Finding>>::new();
    for finding in findings {
        let place = finding.place.clone();
        by_place.entry(place).or_default().push(finding);
    }
    let mut by_audience = BTreeMap::<(bool, Option<Audience>), Vec<Finding>>::new();
    for findings in by_place.into_values() {
        let widest = findings
            .iter()
            .map(|finding| find_audience(plan, finding))
            .min();
        // Nor must a route on which the change asks for the effect share one with a failure.
        let fails = findings.iter().any(Finding::is_failure);
        by_audience
            .entry((fails, widest))
            .or_default()
            .extend(findings);
    }
    by_audience.into_values().collect()
}

fn find_audience(plan: &RehearsalPlan, finding: &Finding) -> Audience {
    match finding.find_request(plan) {
        Some(request) if request.variant.is_some() => Audience::SpecialRequests,
        Some(request) if !request.credentials.is_empty() || request.consumer_id().is_some() => {
            Audience::Consumers
        }
        _ => Audience::Everybody,
    }
}

impl Group {
    /// Chooses the example: the most severe finding, then the one that assumes least about faked
    /// parts such as services, then the easiest to reproduce, then the smallest request.
    fn of(plan: &RehearsalPlan, findings: Vec<Finding>) -> Option<Self> {
        // Count each variant as its base, the request that it was copied from.
        let distinct_requests: BTreeSet<_> = findings
            .iter()
            .map(|finding| {
                let base = finding.position.map(|at| plan.find_base(at));
                (base, &finding.place)
            })
            .collect();
        let mut repeats = count(distinct_requests.len().saturating_sub(1));
        let mut other_routes =
            BTreeSet::from_iter(findings.iter().filter_map(|finding| finding.route.clone()));
        let example = findings.into_iter().min_by_key(|finding| {
            let size = finding.find_request(plan).map(explore::measure);
            (
                finding.change.severity,
                finding.change.assumptions.len(),
                has_varied_stubs(plan, finding),
                size,
            )
        })?;
        match &example.route {
            Some(own_route) if plan.changes_configs() => {
                other_routes.remove(own_route);
                repeats = 0;
            }
            _ => other_routes.clear(),
        }
        Some(Self {
            example,
            repeats,
            other_routes,
        })
    }

    /// Whether a change of configurations has this effect only on edited requests (variants), and
    /// it is no error, hang or lost denial.
    pub fn is_side_effect(&self, plan: &RehearsalPlan) -> bool {
        plan.changes_configs()
            && self.example.is_of_variant(plan)
            && !self.example.change.is_alarming()
    }

    /// Such as `routes pay, docs and shop`. The route of the example request comes first.
    fn name_places(&self) -> String {
        let labels = self.example.route.iter().chain(&self.other_routes);
        let mut names = Vec::from_iter(labels.cloned());
        if names.len() > MAX_NAMED_ROUTES {
            let unnamed = names.split_off(MAX_NAMED_ROUTES);
            names.push(format!("{} more", unnamed.len()));
        }
        match names.as_slice() {
            [] | [_] => self.example.place.clone(),
            [others @ .., last] => format!("routes {} and {last}", others.join(", ")),
        }
    }

    /// Merges `other` into this group if the two differ only in the headers, arguments or fields
    /// that they name. So a request that loses three headers gets one line. Returns true if merged.
    fn try_merge(&mut self, other: &Self) -> bool {
        if self.example.position == other.example.position
            && self.other_routes == other.other_routes
            && self.example.change.text == other.example.change.text
            && let Some(Quote::Names(names)) = &mut self.example.change.quote
            && let Some(Quote::Names(more)) = &other.example.change.quote
        {
            names.extend_from_slice(more);
            return true;
        }
        false
    }

    pub fn write_line(&self, plan: &RehearsalPlan, mask: &Mask) -> Difference {
        let change = &self.example.change;
        let request = self.example.find_request(plan);
        let mask = mask.for_request(plan, request);
        let description = request.map(explore::describe).unwrap_or_default();
        let shown_description = mask.apply_to_names(&description);
        // With a mask in place of a header's name, the command would not repeat the request.
        let repeatable = request.filter(|_| shown_description == description);
        Difference {
            severity: change.severity,
            kind: change.kind,
            place: self.name_places(),
            request: shorten(&shown_description),
            change: shorten(&describe(&self.example, mask.clone())),
            repeats: self.repeats,
            assumptions: change
                .assumptions
                .iter()
                .map(|assumption| shorten(&mask.apply_to_names(&assumption.describe())))
                .collect(),
            command: repeatable
                .map(|request| explore::write_command(plan, request))
                .unwrap_or_default(),
        }
    }
}

/// Whether the finding needs special answers from the stubs, which imitate upstreams and services.
/// The command in the report cannot set those, so such a finding is harder to reproduce.
fn has_varied_stubs(plan: &RehearsalPlan, finding: &Finding) -> bool {
    finding
        .find_request(plan)
        .is_some_and(|request| request.stubs != StubAnswers::default())
}

/// Words the change. `mask` hides the secrets in what it quotes, such as an error or a log line.
fn describe(finding: &Finding, mask: Mask) -> String {
    let text = finding.change.text.clone();
    let mut parts = match &finding.change.quote {
        None => vec![text],
        Some(Quote::Error(call)) => vec![text, mask.describe_error(call)],
        Some(Quote::Panic(panic)) => vec![text, mask.apply(panic)],
        Some(Quote::Line {
            text: line,
            secrets,
        }) => {
            vec![format!("{text}: {}", mask.quote_line(line, secrets))]
        }
        Some(Quote::Names(names)) => {
            let plural = if names.len() > 1 { "s" } else { "" };
            let names = match finding.change.output.as_ref().map(|detail| &detail.part) {
                // A body's field may be the key of a map, and so user data. Mask it like a value.
                Some(MessagePart::Body(_)) => mask.apply(&names.join(", ").into()),
                _ => mask.apply_to_names(&names.join(", ")),
            };
            vec![format!("{text}{plural} {names}")]
        }
    };
    if finding.is_unconfirmed {
        parts.insert(0, "in one of two runs".into());
    }
    parts.retain(|part| !part.is_empty());
    parts.join(", ")
}
