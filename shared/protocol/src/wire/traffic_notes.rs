//! What a watch saw of a change's traffic, in the parts that a command prints by default.

use serde::{Deserialize, Serialize};

use crate::proto::v1::{TrafficNotesView, TrafficStep};
use crate::word_enum;

word_enum! {
    /// What a watch can say of the requests that it saw, from the least to the most.
    #[derive(Default, PartialOrd, Ord, Serialize, Deserialize)]
    pub enum TrafficVerdict {
        #[default]
        Unknown = "",
        /// Some answers may have failed all the same.
        NoLuaErrors = "no Lua errors",
        NoErrors = "no errors",
    }
}

/// [`TrafficNotesView`] explains the fields. Stored from feature level 7.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficNotes {
    pub requests: u64,
    pub routes: u32,
    pub visited_routes: u32,
    pub verdict: TrafficVerdict,
    pub warnings: Vec<String>,
    pub gaps: Vec<String>,
    pub remarks: Vec<String>,
    pub steps: Vec<AnswerStep>,
    pub steps_before: u32,
    pub step_ms: u64,
}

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
