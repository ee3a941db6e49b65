//! Extracts facts, such as the names of plugins, from messages that were written for people.
//!
//! Since 0.4.0, agents and members send such facts in fields beside the message. The fields are
//! missing in two cases:
//!
//! - The sender is older. Its wording is fixed, so keep these parsers when a message is reworded.
//! - A current agent reports a failure that quotes Kong, or that it has read from its state file.

use crate::codes::Code;
use crate::operation::StepKind;
use crate::proto::v1::{OperationView, ProblemFacts};

/// Parses the message of a node's problem that came without facts. Examples:
///
/// ```text
/// 5xx rose; to undo the change: kctl config undo
/// a, b is in use but not enabled in kong.conf: …
/// Kong 3.9.1 has replaced the running 3.4.2 on the disk, …
/// ```
pub(super) fn parse_facts(code: &Code, message: &str) -> ProblemFacts {
    let mut facts = ProblemFacts::default();
    if let Some((symptom, command)) = message.split_once("; to undo the change: ") {
        facts.symptom = symptom.to_owned();
        facts.undo_command = command.to_owned();
    }
    match code {
        // The plugins usually come first, but a quotation of Kong has them further back. So every
        // word counts, and the caller picks the plugins that it knows.
        Code::IN_USE_NOT_ENABLED | Code::STALE_ITERATOR => {
            facts.plugins = message
                .split(|c: char| c == ',' || c.is_whitespace())
                .filter(|word| !word.is_empty())
                .map(str::to_owned)
                .collect();
        }
        Code::RESTART_WOULD_FAIL | Code::VERSION_SKEW => {
            // The message begins with "Kong VERSION".
            facts.kong_on_disk = message.split(' ').nth(1).unwrap_or_default().to_owned();
        }
        _ => {}
    }
    facts
}

/// Whether `operation.checked`, its latest sentence about traffic, comes from its rollback.
pub(super) fn is_checked_from_rollback(operation: &OperationView) -> bool {
    operation
        .steps_of(StepKind::Restore)
        .any(|step| step.summary.ends_with(&operation.checked))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1::StepView;

    #[test]
    fn released_conditions_yield_their_facts() {
        let in_use = "a, b is in use but not enabled in kong.conf: \
                      Kong will not start after the next restart";
        let facts = parse_facts(&Code::IN_USE_NOT_ENABLED, in_use);
        assert_eq!(facts.plugins[..2], ["a", "b"]);

        let upgrade = "Kong 3.9.1 has replaced the running 3.4.2 on the disk, \
                       and the agent is testing whether it starts";
        let facts = parse_facts(&Code::VERSION_SKEW, upgrade);
        assert_eq!(facts.kong_on_disk, "3.9.1");

        let harm = "5xx rose; to undo the change: kctl config undo";
        let facts = parse_facts(&Code::ERRORS_ROSE, harm);
        assert_eq!(facts.symptom, "5xx rose");
        assert_eq!(facts.undo_command, "kctl config undo");
    }

    #[test]
    fn a_released_rollback_summary_is_told_from_that_of_a_wave() {
        let rollback = StepView {
            name: "restore".into(),
            summary: "1/1 node is as before; traffic: 1 error in 1.2 s on a".into(),
            ..StepView::default()
        };
        let mut operation = OperationView {
            steps: vec![rollback],
            checked: "1 error in 1.2 s on a".into(),
            ..OperationView::default()
        };
        assert!(is_checked_from_rollback(&operation));

        operation.checked = "100 requests, no errors".into();
        assert!(!is_checked_from_rollback(&operation));
    }
}
