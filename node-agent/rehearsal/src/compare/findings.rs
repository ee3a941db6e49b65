//! Collects what the comparison of two releases finds: differences, and *gaps*, which are requests
//! that could not be rehearsed.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::rehearsal::{DifferenceKind, Gap, Severity};

/// What the new release does differently, such as `401 → 200`. The most severe change sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Change {
    pub severity: Severity,
    pub kind: DifferenceKind,
    pub text: String,
}

impl Change {
    pub fn new(severity: Severity, kind: DifferenceKind, text: String) -> Self {
        Self {
            severity,
            kind,
            text,
        }
    }

    pub fn most_severe(changes: Vec<Self>) -> Option<Self> {
        changes.into_iter().min()
    }

    /// Lowers the severity to `limit`, if it is higher.
    pub fn at_most(self, limit: Severity) -> Self {
        // Milder severities sort later.
        let milder = self.severity.max(limit);
        Self {
            severity: milder,
            ..self
        }
    }

    pub fn is_failure(&self) -> bool {
        self.severity == Severity::Failure
    }
}

/// Identifies a request, for the code and for people.
#[derive(Clone, Debug)]
pub(super) struct RequestLabel {
    /// Its position in the plan.
    pub position: usize,
    /// Such as `route pay`.
    pub route: String,
    /// Such as `GET without credentials`.
    pub request: String,
}

/// A change, and where it was seen.
#[derive(Debug)]
pub(super) struct Finding {
    pub change: Change,
    /// Such as `route pay`.
    pub place: String,
    /// The name of the request; empty if the change concerns no single request.
    pub request: String,
    /// The position of that request in the plan.
    position: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub differences: Vec<Finding>,
    /// By the request's position in the plan.
    pub gaps: BTreeMap<usize, Gap>,
}

impl Findings {
    /// Adds a change that concerns no single request.
    pub fn add(&mut self, place: String, change: Change) {
        self.differences.push(Finding {
            change,
            place,
            request: String::new(),
            position: None,
        });
    }

    /// Adds the change unless the request has shown it already. A request may be compared twice:
    /// with and without the other plugins of its route.
    pub fn add_for_request(&mut self, label: &RequestLabel, change: Change) {
        let position = Some(label.position);
        let is_known = self
            .differences
            .iter()
            .any(|known| known.position == position && known.change.text == change.text);
        if !is_known {
            self.differences.push(Finding {
                change,
                place: label.route.clone(),
                request: label.request.clone(),
                position,
            });
        }
    }

    pub fn add_gap(&mut self, position: usize, place: String, reason: String) {
        self.gaps.insert(position, Gap { place, reason });
    }

    /// Turns each failure into a warning, unless `other_run` has a failure of the same kind. That
    /// may be for another request, because a fault can strike at random.
    pub fn demote_unconfirmed_failures(mut self, other_run: Self) -> Self {
        let confirmed_kinds: BTreeSet<DifferenceKind> = other_run
            .differences
            .iter()
            .filter(|finding| finding.change.is_failure())
            .map(|finding| finding.change.kind)
            .collect();
        for Finding { change, .. } in &mut self.differences {
            if change.is_failure() && !confirmed_kinds.contains(&change.kind) {
                change.severity = Severity::Warning;
                change.text.insert_str(0, "in one of two runs, ");
            }
        }
        self
    }

    /// The positions in the plan of the requests that have a difference.
    pub fn differing_requests(&self) -> impl Iterator<Item = usize> {
        self.differences
            .iter()
            .filter_map(|finding| finding.position)
    }
}
