//! Validates the rollout policy of a request, fills in its defaults, and resolves its percentages
//! and keywords to numbers.
//!
//! The policy sets the pace of a change: the sizes of its waves, how long each must stay healthy
//! (`bake_ms`), and how a plugin is tested before the running Kong gets it (`preflight`).

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::probe::Probe;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Purpose;
use kctl_rollout::waves;
use kctl_state::state::operation::{
    Accepted, OnFailure, OperationKind, Policy, Preflight, StepKind, TrafficCheck,
};

use crate::max_watch;

const DEFAULT_NODE_DEADLINE_MS: u64 = 300_000;
/// A deadline or a bake beyond a day is a typing error.
const MAX_DURATION_MS: u64 = 86_400_000;
const MAX_WAVES: usize = 100;
const MAX_PROBES: usize = 16;

fn invalid(message: impl Into<String>, hint: &str) -> Fault {
    Fault::new(Code::INVALID_ROLLOUT, message).hint(hint)
}

/// Checks the parts of a policy that depend on neither the operation nor its nodes, and returns the
/// policy unchanged. Unlike [`resolve`], this also runs for a request that changes nothing.
pub(super) fn validate(requested: v1::RolloutPolicy) -> Result<v1::RolloutPolicy, Fault> {
    waves::check(&requested.waves)?;
    // Probes are the user's test requests to a changed node. An install allows them, so this checks
    // only their number and form.
    parse_probes(OperationKind::Install, &requested.probes)?;
    parse_accepted(&requested.accept)?;
    max_watch::validate(requested.max_watch_ms)?;
    Ok(requested)
}

/// Parses `--accept`: the effects and findings that do not fail the rollout.
pub(crate) fn parse_accepted(requested: &[String]) -> Result<BTreeSet<Accepted>, Fault> {
    let unknown = |text| {
        invalid(
            format!("{text:?} is nothing that a rollout can accept"),
            "--accept 4xx, 5xx, slower, open, rehearsal or harm",
        )
    };
    requested
        .iter()
        .map(|text| Accepted::parse(text).ok_or_else(|| unknown(text)))
        .collect()
}

/// Builds the policy of an operation on `node_count` nodes. An empty or zero field means its
/// default.
pub(super) fn resolve(
    kind: OperationKind,
    policy: v1::RolloutPolicy,
    node_count: usize,
) -> Result<Policy, Fault> {
    let waves = resolve_waves(policy.waves, policy.canary, node_count)?;
    let parallel = if policy.max_parallel.is_empty() {
        waves::DEFAULT_MAX_PARALLEL
    } else {
        &policy.max_parallel
    };
    let deadline = if policy.node_deadline_ms == 0 {
        DEFAULT_NODE_DEADLINE_MS
    } else {
        policy.node_deadline_ms
    };
    let times = [deadline, policy.bake_ms, policy.progress_deadline_ms];
    if times.iter().any(|ms| *ms > MAX_DURATION_MS) || waves.len() > MAX_WAVES {
        let message = format!("at most {MAX_WAVES} waves, and deadlines and a bake of at most 24h");
        return Err(invalid(message, "see kctl plugin install --help"));
    }

    let preflight = parse_preflight(&policy.preflight)?;
    // Only the number of waves matters here, so placeholders stand in for the nodes.
    let wave_count = waves::split(&vec![(); node_count], &waves)?.len();
    let mut accept = parse_accepted(&policy.accept)?;
    // Only admission reads `--accept harm`, so the policy does not store it.
    accept.remove(&Accepted::Harm);
    Ok(Policy {
        preflight,
        max_parallel: waves::max_parallel(parallel, node_count)?,
        max_failures: policy.max_failures as usize,
        node_deadline_ms: deadline,
        bake_ms: policy.bake_ms,
        progress_deadline_ms: policy.progress_deadline_ms,
        pause_after: parse_pause_after(&policy.pause_after, wave_count)?,
        on_failure: parse_on_failure(kind, &policy.on_failure)?,
        traffic: choose_check(policy.no_traffic_check),
        probes: parse_probes(kind, &policy.probes)?,
        accept,
        max_watch_ms: max_watch::validate(policy.max_watch_ms)?,
        waves,
        // A `RolloutPolicy` has none of these. Admission sets them later where they apply.
        stop_after: None,
        urgent: false,
        configs_gone: false,
        purpose: Purpose::Change,
        is_way_back: false,
        rehearsal_only: false,
        drops_values: false,
    })
}

/// Returns the sizes of the waves, such as `["1", "25%", "100%"]`, with the canary first.
fn resolve_waves(
    requested: Vec<String>,
    canary: String,
    node_count: usize,
) -> Result<Vec<String>, Fault> {
    let sizes = if requested.is_empty() {
        waves::DEFAULT_WAVES.map(str::to_owned).to_vec()
    } else {
        requested
    };
    if canary.is_empty() {
        return Ok(sizes);
    }
    waves::prepend_canary(canary, sizes, node_count)
}

fn parse_preflight(text: &str) -> Result<Preflight, Fault> {
    if text.is_empty() {
        return Ok(Preflight::default());
    }
    Preflight::parse(text).ok_or_else(|| {
        let message = format!("{text:?} is no way to try a plugin");
        invalid(message, "--preflight canary, boot or parse")
    })
}

fn parse_probes(kind: OperationKind, requested: &[v1::Probe]) -> Result<Vec<Probe>, Fault> {
    if kind == OperationKind::Remove && !requested.is_empty() {
        return Err(invalid(
            "a removal sends no probes",
            "leave --probe out; to check in between: --step detach",
        ));
    }
    if requested.len() > MAX_PROBES {
        return Err(invalid(
            format!("a change has at most {MAX_PROBES} probes"),
            "leave some out",
        ));
    }
    requested.iter().map(Probe::try_from).collect()
}

fn parse_on_failure(kind: OperationKind, text: &str) -> Result<OnFailure, Fault> {
    let is_removal = kind == OperationKind::Remove;
    if text.is_empty() {
        return Ok(if is_removal {
            OnFailure::Pause
        } else {
            OnFailure::Rollback
        });
    }
    let wanted = OnFailure::parse(text).ok_or_else(|| {
        invalid(
            format!("{text:?} is nothing to do about failures"),
            "--on-failure rollback, pause or continue",
        )
    })?;
    if is_removal && wanted != OnFailure::Pause {
        return Err(invalid(
            format!("a removal cannot {text} when a node fails: it goes on trying, or pauses"),
            "leave --on-failure out",
        ));
    }
    Ok(wanted)
}

/// Parses `--step`, the step of a removal to stop after. The steps are detach, disable and purge.
/// Returns `None` if the removal runs to its end.
pub(super) fn parse_stop_after(step: &str) -> Result<Option<StepKind>, Fault> {
    match StepKind::parse(step) {
        None if step.is_empty() => Ok(None),
        // Purge is the last step, so there is nothing to stop before.
        Some(StepKind::Purge) => Ok(None),
        stop @ Some(StepKind::Detach | StepKind::Disable) => Ok(stop),
        _ => Err(invalid(
            format!("{step:?} is no step of a removal"),
            "--step detach, disable or purge; without it all three",
        )),
    }
}

/// Resolves `--pause-after` to wave numbers, which start at 1.
fn parse_pause_after(requested: &[String], wave_count: usize) -> Result<BTreeSet<u32>, Fault> {
    let mut numbers = BTreeSet::new();
    for text in requested {
        match text.as_str() {
            "canary" => {
                numbers.insert(1);
            }
            // Every wave but the last.
            "each" => numbers.extend((1..).take(wave_count.saturating_sub(1))),
            number => match number.parse::<u32>() {
                Ok(wave) if wave > 0 && wave as usize <= wave_count => {
                    numbers.insert(wave);
                }
                _ => {
                    let message = format!(
                        "there is no wave {number:?} to pause after; there are {wave_count}"
                    );
                    return Err(invalid(
                        message,
                        "--pause-after canary, each, or the number of a wave",
                    ));
                }
            },
        }
    }
    Ok(numbers)
}

pub fn choose_check(no_traffic_check: bool) -> TrafficCheck {
    if no_traffic_check {
        TrafficCheck::Off
    } else {
        TrafficCheck::Enforce
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves an edited default policy for eight nodes, which make three waves.
    fn resolve_edited(edit: impl FnOnce(&mut v1::RolloutPolicy)) -> Result<Policy, Fault> {
        let mut requested = v1::RolloutPolicy::default();
        edit(&mut requested);
        resolve(OperationKind::Install, requested, 8)
    }

    #[test]
    fn pause_keywords_resolve_to_wave_numbers() {
        let each = resolve_edited(|p| p.pause_after = vec!["each".into()]).unwrap();
        assert_eq!(each.pause_after, [1, 2].into());
        let canary = resolve_edited(|p| {
            p.canary = "25%".into();
            p.pause_after = vec!["canary".into()];
        });
        let canary = canary.unwrap();
        assert_eq!(canary.waves[0], "25%");
        assert_eq!(canary.pause_after, [1].into());
    }

    #[test]
    fn invalid_values_are_rejected() {
        for result in [
            resolve_edited(|p| p.on_failure = "panic".into()),
            resolve_edited(|p| p.pause_after = vec!["4".into()]),
            resolve_edited(|p| p.pause_after = vec!["0".into()]),
            resolve_edited(|p| p.canary = "0".into()),
            resolve_edited(|p| p.canary = "101%".into()),
            resolve_edited(|p| p.bake_ms = MAX_DURATION_MS + 1),
            resolve(
                OperationKind::Remove,
                v1::RolloutPolicy {
                    on_failure: "rollback".into(),
                    ..Default::default()
                },
                8,
            ),
        ] {
            assert_eq!(result.unwrap_err().code, Code::INVALID_ROLLOUT);
        }
    }
}
