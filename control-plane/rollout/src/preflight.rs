//! Describes the checks that the nodes ran in a preflight step.
//!
//! This follows the agents' reports and not the policy, because a node may run another check than
//! it was asked to.

use kctl_protocol::spec::PreflightCheck;
use kctl_state::state::operation::OperationStep;

use super::round::PlanningRound;

/// What a node did for each check, the most thorough first.
const PHRASES: [(PreflightCheck, &str); 5] = [
    (PreflightCheck::Booted, "loaded it in a scratch Kong"),
    (
        PreflightCheck::BootedWithoutDatabase,
        "loaded it in a scratch Kong (an `init_worker` needs the database, so the reload tests it)",
    ),
    (
        PreflightCheck::Parsed,
        "checked it with `kong config parse`",
    ),
    (PreflightCheck::Skipped, "could not test it"),
    (PreflightCheck::Unknown, "did not say how"),
];

/// Continues a sentence that begins with the verified nodes, such as "3/3 nodes".
pub(super) fn describe_checks(round: &PlanningRound<'_>, step: &OperationStep) -> String {
    let checks: Vec<_> = step
        .verified_nodes()
        .map(|(node, entry)| {
            // The grant identifies the leader's order to run this step. Only a report that quotes
            // it is about this preflight.
            let answer = entry.grant.and_then(|grant| round.answer(node, grant));
            answer.map_or(PreflightCheck::Unknown, |answer| answer.preflight_check)
        })
        .collect();
    format_checks(&checks)
}

fn format_checks(checks: &[PreflightCheck]) -> String {
    if checks.iter().all(|check| *check == PreflightCheck::Unknown) {
        return "passed".to_owned();
    }

    let mut clauses = Vec::new();
    for (kind, phrase) in PHRASES {
        let nodes = checks.iter().filter(|check| **check == kind).count();
        if nodes == checks.len() {
            return phrase.to_owned();
        }
        if nodes > 0 {
            clauses.push(format!("{nodes} {phrase}"));
        }
    }
    format!("passed: {}", clauses.join(", "))
}

#[cfg(test)]
mod tests {
    use super::PreflightCheck::{Booted, Parsed, Skipped, Unknown};
    use super::format_checks;

    #[test]
    fn the_summary_claims_only_the_reported_checks() {
        assert_eq!(
            format_checks(&[Booted, Booted]),
            "loaded it in a scratch Kong"
        );
        assert_eq!(
            format_checks(&[Parsed]),
            "checked it with `kong config parse`"
        );
        assert_eq!(format_checks(&[Unknown]), "passed");
        assert_eq!(
            format_checks(&[Parsed, Booted, Parsed]),
            "passed: 1 loaded it in a scratch Kong, 2 checked it with `kong config parse`"
        );
        assert_eq!(
            format_checks(&[Unknown, Skipped]),
            "passed: 1 could not test it, 1 did not say how"
        );
    }
}
