//! Collects the clauses of a traffic summary, for two forms. The full sentence has every clause.
//! The shorter notes have the verdict, the warnings (what got worse) and the gaps (what could not
//! be checked).

use kctl_protocol::attention::join_names;
use kctl_protocol::plural::count;
use kctl_protocol::traffic_notes::{TrafficNotes, TrafficVerdict};

#[derive(Debug, Default)]
pub(crate) struct TrafficSummary {
    pub(super) clauses: Vec<String>,
    pub(super) notes: TrafficNotes,
    /// Some answers are worse than before, or unknown. The notes then claim only that no Lua error
    /// occurred.
    pub(super) has_doubtful_answers: bool,
}

impl TrafficSummary {
    /// The summary of a change whose traffic was not watched.
    pub fn unchecked(clause: &str) -> Self {
        let mut summary = Self::default();
        summary.add_gaps([clause.to_owned()]);
        summary
    }

    pub(super) fn add_warnings(&mut self, clauses: impl IntoIterator<Item = String>) {
        for clause in clauses {
            self.notes.warnings.push(clause.clone());
            self.clauses.push(clause);
        }
    }

    pub fn add_gaps(&mut self, clauses: impl IntoIterator<Item = String>) {
        for clause in clauses {
            self.notes.gaps.push(clause.clone());
            self.clauses.push(clause);
        }
    }

    /// Adds a gap such as "time not measured on kong-1 (no Status API)", unless `nodes` is empty.
    pub(super) fn add_gap_on(&mut self, effect: &str, nodes: &[&str], cause: &str) {
        if !nodes.is_empty() {
            self.add_gaps([format!("{effect} on {} ({cause})", join_names(nodes))]);
        }
    }

    /// Words the requests of whole nodes: "250 requests". After clauses about the requests on some
    /// routes, it is "250 requests in all", and the notes have only the requests on those routes.
    pub(super) fn count_all_requests(&mut self, requests: u64) -> String {
        if self.clauses.is_empty() {
            self.notes.requests = requests;
            return count(requests, "request");
        }
        format!("{} in all", count(requests, "request"))
    }

    pub(super) fn add_absence_of_errors(&mut self, requests: &str) {
        self.notes.verdict = TrafficVerdict::NoLuaErrors;
        self.clauses
            .push(format!("{requests}, {}", self.notes.verdict));
    }

    pub fn to_sentence(&self) -> String {
        self.clauses.join("; ")
    }

    /// Finishes the notes. Without any doubt, "no Lua errors" becomes the stronger "no errors".
    pub fn into_notes(mut self) -> Box<TrafficNotes> {
        let has_doubts = self.has_doubtful_answers || !self.notes.warnings.is_empty();
        if self.notes.verdict == TrafficVerdict::NoLuaErrors && !has_doubts {
            self.notes.verdict = TrafficVerdict::NoErrors;
        }
        Box::new(self.notes)
    }
}
