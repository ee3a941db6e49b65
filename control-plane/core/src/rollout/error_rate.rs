//! Detects that a node's Kong answers a larger share of requests with 5xx after the reload for an operation.
//!
//! Kong counts answers, not causes: an upstream that breaks down during a bake looks like a broken plugin. So the share
//! must rise by more than a margin and by more than chance explains. For more certainty, bake longer.

use std::fmt::Write as _;

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::response_counts::{ReloadCounts, ResponseCounts};

use super::PlanningRound;
use crate::state::operation::{NodeStep, Phase, Step, StepKind};

pub(crate) const CODE: Code = Code::ERRORS_ROSE;

/// Fewer 5xx than this prove nothing, whatever their share: a client may have given up, or an upstream restarted.
const MIN_FAILED: u64 = 5;
/// A rise of the 5xx share up to this is ignored, because traffic is never quite the same for two minutes.
const MARGIN: f64 = 0.01;
/// How many standard deviations two samples of the same traffic may differ by. A false alarm rolls a cluster back, and
/// a wave is checked many times on many nodes. Three deviations mean one false alarm in a thousand checks.
const CHANCE: f64 = 3.0;

/// The figures, if the share of 5xx rose. `None`: it did not, or it is unknown. Never checked during a rollback, which
/// continues whatever Kong answers.
pub(crate) fn rose(
    round: &PlanningRound<'_>,
    step: &Step,
    node: &NodeId,
    entry: &NodeStep,
) -> Option<String> {
    let operation = round.operation;
    let forward = step.kind == StepKind::Enable && operation.phase == Phase::Progressing;
    if !forward || operation.policy.bake_ms == 0 {
        return None;
    }
    let served = round.heard(node)?.status.served.as_ref()?;
    // A reload for something else proves nothing about this step.
    served.grants.contains(&entry.grant?).then_some(())?;
    is_worse(served.before, served.since).then(|| words(served))
}

/// At least [`MIN_FAILED`] answers failed since, and their share rose by more than [`MARGIN`] plus what chance
/// explains. If there were no requests before, the share before and the deviation count as 0.
fn is_worse(before: ResponseCounts, since: ResponseCounts) -> bool {
    since.failed >= MIN_FAILED && since.share() - before.share() > MARGIN + CHANCE * deviation(before, since)
}

/// Standard deviation of the difference of two shares, if both are samples of the same traffic.
fn deviation(before: ResponseCounts, since: ResponseCounts) -> f64 {
    if before.all == 0 || since.all == 0 {
        return 0.0;
    }
    let mut both = before;
    both += since;
    let share = both.share().min(1.0);
    (share * (1.0 - share) * (1.0 / before.all as f64 + 1.0 / since.all as f64)).sqrt()
}

fn words(served: &ReloadCounts) -> String {
    let ReloadCounts { before, since, before_ms, .. } = served;
    let mut words = format!("{} of {} answers were 5xx since the reload, ", since.failed, since.all);
    // Writing to a string never fails.
    let _ = write!(words, "{} of {} in the {} s before", before.failed, before.all, before_ms.div_ceil(1000));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worse((was_failed, was): (u64, u64), (failed, all): (u64, u64)) -> bool {
        is_worse(ResponseCounts { all: was, failed: was_failed }, ResponseCounts { all, failed })
    }

    #[test]
    fn a_rise_of_errors_is_distinguished_from_noise() {
        for (before, since, expected) in [
            ((0, 300), (12, 40), true),
            ((0, 300), (5, 20), true),
            ((0, 300), (4, 4), false),
            ((0, 300), (0, 40), false),
            // No requests before: every failure is new, but a tiny share is still ignored.
            ((0, 0), (5, 5), true),
            ((0, 0), (5, 20), true),
            ((0, 0), (5, 2_000), false),
            // The share was about the same before.
            ((2, 100), (5, 200), false),
            ((20, 1_000), (25, 1_000), false),
            ((1, 50), (5, 100), false),
            ((300, 300), (40, 40), false),
            ((150, 300), (20, 40), false),
            // Some requests failed before, and more do now.
            ((2, 100), (40, 100), true),
            ((200, 10_000), (600, 10_000), true),
            // With many requests a small difference is certain, but still within the margin.
            ((20_000, 1_000_000), (29_000, 1_000_000), false),
            ((20_000, 1_000_000), (32_000, 1_000_000), true),
            // Too few requests before to compare with.
            ((0, 2), (5, 50), false),
            ((u64::MAX, u64::MAX), (u64::MAX, u64::MAX), false),
        ] {
            assert_eq!(worse(before, since), expected, "{before:?} {since:?}");
        }
    }

    #[test]
    fn fewer_failures_are_never_worse() {
        let some = [0, 1, 4, 5, 6, 20, 37, 100, 500, 3_000];
        for (of, all) in some.iter().flat_map(|of| some.map(|all| (*of, all))) {
            for (was, failed) in some.iter().flat_map(|was| some.map(|f| (*was.min(&of), f.min(all)))) {
                if worse((was, of), (failed, all)) {
                    assert!(
                        failed == all || worse((was, of), (failed + 1, all)),
                        "{was} {of} {failed} {all}"
                    );
                    assert!(was == 0 || worse((was - 1, of), (failed, all)), "{was} {of} {failed} {all}");
                }
                let times = |n: u64| worse((was, of), (was * n, of * n));
                assert!(of == 0 || !(times(1) || times(2) || times(100)), "{was} of {of} is what it was");
            }
        }
    }
}
