//! What the leader saw when it watched the clients' requests during a change. Members store these
//! notes, and commands print them in their brief report.

use serde::{Deserialize, Serialize};

use crate::proto::v1::{TrafficNotesView, TrafficStep};
use crate::word_enum;

word_enum! {
    /// What the leader can say of the requests that it saw, from the weakest claim to the
    /// strongest.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum TrafficVerdict {
        #[default]
        Unknown = "",
        /// No plugin threw an error, but some requests may have failed for other reasons.
        NoLuaErrors = "no Lua errors",
        NoErrors = "no errors",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficNotes {
    /// The requests on the change's routes, or on whole nodes if those routes are not known.
    pub requests: u64,
    /// How many routes the change affects; 0 if they are not known.
    pub routes: u32,
    /// How many of them surely had requests.
    pub visited_routes: u32,
    pub verdict: TrafficVerdict,
    pub warnings: Vec<String>,
    /// What was not checked.
    pub gaps: Vec<String>,
    pub remarks: Vec<String>,
    /// The answers on these routes over time, in intervals of `step_ms`, oldest first.
    pub steps: Vec<AnswerStep>,
    /// How many of the intervals lie before the change.
    pub steps_before: u32,
    pub step_ms: u64,
}

/// Counts Kong's answers in one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerStep {
    pub all: u64,
    pub client_errors: u64,
    pub server_errors: u64,
}

impl From<&TrafficNotes> for TrafficNotesView {
    fn from(notes: &TrafficNotes) -> Self {
        Self {
            requests: notes.requests,
            routes: notes.routes,
            visited_routes: notes.visited_routes,
            verdict: notes.verdict.into(),
            warnings: notes.warnings.clone(),
            gaps: notes.gaps.clone(),
            remarks: notes.remarks.clone(),
            steps: notes
                .steps
                .iter()
                .map(|step| TrafficStep {
                    requests: step.all,
                    client_errors: step.client_errors,
                    server_errors: step.server_errors,
                })
                .collect(),
            steps_before: notes.steps_before,
            step_ms: notes.step_ms,
        }
    }
}
