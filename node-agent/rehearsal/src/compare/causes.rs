//! Writes one line for each cause, with the request that shows it best.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::rehearsal::Difference;

use super::findings::{Cause, Finding, Quote};
use super::report::{count, shorten};
use super::secrets::Mask;
use crate::explore;
use crate::plan::{Plan, Request};
use crate::stubs::StubAnswers;

/// The findings of one cause.
pub(super) struct Group {
    example: Finding,
    /// The other requests of the planner that show the cause, themselves or in a variant.
    repeats: u32,
}

/// Returns the most severe group first.
pub(super) fn group(plan: &Plan, findings: Vec<Finding>) -> Vec<Group> {
    let mut by_cause = BTreeMap::<Cause, Vec<Finding>>::new();
    for finding in findings {
        by_cause
            .entry(finding.change.cause.clone())
            .or_default()
            .push(finding);
    }
    let mut groups = Vec::<Group>::new();
    for group in by_cause
        .into_values()
        .filter_map(|findings| Group::of(plan, findings))
    {
        if !groups.iter_mut().any(|earlier| earlier.absorb(&group)) {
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

impl Group {
    /// The example is the most severe finding, then the most certain, then the smallest.
    fn of(plan: &Plan, findings: Vec<Finding>) -> Option<Self> {
        let requests: BTreeSet<_> = findings
            .iter()
            .map(|finding| (find_base(plan, finding), &finding.place))
            .collect();
        let repeats = count(requests.len().saturating_sub(1));
        let example = findings.into_iter().min_by_key(|finding| {
            let size = find_request(plan, finding.position).map(explore::measure);
            (
                finding.change.severity,
                finding.change.assumptions.len(),
                has_varied_stubs(plan, finding),
                size,
            )
        })?;
        Some(Self { example, repeats })
    }

    /// Takes over the names of `other` if one request shows the same change for both, as when the
    /// plugin no longer sets any of its headers.
    fn absorb(&mut self, other: &Self) -> bool {
        if self.example.position == other.example.position
            && self.example.change.text == other.example.change.text
            && let Some(Quote::Names(names)) = &mut self.example.change.quote
            && let Some(Quote::Names(more)) = &other.example.change.quote
        {
            names.extend_from_slice(more);
            return true;
        }
        false
    }

    pub fn write_line(&self, plan: &Plan) -> Difference {
        let change = &self.example.change;
        let request = find_request(plan, self.example.position);
        Difference {
            severity: change.severity,
            kind: change.kind,
            place: self.example.place.clone(),
            request: shorten(&request.map(explore::describe).unwrap_or_default()),
            change: shorten(&describe(&self.example, &Mask::new(plan, request))),
            repeats: self.repeats,
            assumptions: change
                .assumptions
                .iter()
                .map(|assumption| shorten(&assumption.describe()))
                .collect(),
            command: request
                .map(|request| explore::write_command(plan, request))
                .unwrap_or_default(),
        }
    }
}

fn find_request(plan: &Plan, position: Option<usize>) -> Option<&Request> {
    plan.requests.get(position?)
}

fn find_base(plan: &Plan, finding: &Finding) -> Option<usize> {
    match &find_request(plan, finding.position)?.variant {
        Some(variant) => Some(variant.base),
        None => finding.position,
    }
}

/// A command cannot set the answers of the stubs, so such a finding is harder to repeat.
fn has_varied_stubs(plan: &Plan, finding: &Finding) -> bool {
    find_request(plan, finding.position)
        .is_some_and(|request| request.stubs != StubAnswers::default())
}

fn describe(finding: &Finding, mask: &Mask) -> String {
    let text = finding.change.text.clone();
    let mut parts = match &finding.change.quote {
        None => vec![text],
        Some(Quote::Error(call)) => vec![text, mask.describe_error(call)],
        Some(Quote::Panic(panic)) => vec![text, mask.apply(panic)],
        Some(Quote::Names(names)) => {
            let plural = if names.len() > 1 { "s" } else { "" };
            vec![format!("{text}{plural} {}", mask.apply_to_names(names))]
        }
    };
    if finding.is_unconfirmed {
        parts.insert(0, "in one of two runs".into());
    }
    parts.retain(|part| !part.is_empty());
    parts.join(", ")
}
