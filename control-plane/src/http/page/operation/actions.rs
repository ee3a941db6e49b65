//! Chooses the buttons on the dashboard's card of an operation.
//!
//! After each wave, an operation may watch traffic for a while, or pause for a person's approval.
//! The button `promote` ends both.

use kctl_protocol::codes::Code;
use kctl_protocol::operation::{NodeResult, Phase};
use kctl_protocol::proto::v1::OperationView;

use super::current_step;
use crate::http::page::link::{self, Buttons};

/// The buttons that make sense now, the likeliest first.
pub(super) fn choose_buttons(operation: &OperationView) -> Buttons {
    let verbs: &[&str] = match Phase::parse(&operation.phase) {
        Some(Phase::Paused) => verbs_while_paused(operation),
        Some(Phase::Progressing) if waits_for(operation, &[Code::BAKING]) => {
            &["promote", "pause", "abort"]
        }
        Some(Phase::Pending | Phase::Progressing) => &["pause", "abort"],
        _ => &[],
    };
    let buttons = verbs.iter().map(|verb| {
        let address = link::change_action(&operation.group, operation.change, verb, &[]);
        (*verb, address)
    });
    Buttons(buttons.collect())
}

fn verbs_while_paused(operation: &OperationView) -> &'static [&'static str] {
    let awaits_approval = waits_for(operation, &[Code::CANARY_PAUSED, Code::WAVE_PAUSED]);
    if awaits_approval {
        return &["promote", "abort"];
    }
    // Without a failed node, there is nothing to retry.
    if !has_failed_node(operation) {
        return &["resume", "abort"];
    }
    let is_paused_by_failure = waits_for(operation, &[Code::FAILURE_PAUSED]);
    if is_paused_by_failure {
        &["retry", "abort"]
    } else {
        &["resume", "retry", "abort"]
    }
}

fn waits_for(operation: &OperationView, reasons: &[Code]) -> bool {
    operation
        .waiting_on
        .iter()
        .any(|wait| reasons.contains(&Code::parse(&wait.reason)))
}

fn has_failed_node(operation: &OperationView) -> bool {
    let Some(step) = current_step(operation) else {
        return false;
    };
    step.nodes
        .iter()
        .any(|node| node.status == NodeResult::Failed)
}
