//! Says what was checked on traffic, and what could not be.
//!
//! The sentence is part of each wave's summary and covers the waves so far. So it is replicated with the barrier.

use kctl_shared::attention::names;
use kctl_shared::level::Level;
use kctl_shared::name::NodeId;
use kctl_shared::traffic::Watch;

use super::{is_in_use, is_new, names_plugin, passed_waves, watch};
use crate::rollout::PlanningRound;
use crate::rollout::fleet::Liveness;
use crate::state::operation::{Operation, Step, StepKind, TrafficCheck};

/// Stands between the summary of a wave and this sentence.
const SEPARATOR: &str = "; traffic: ";

/// The sentence of the operation's latest wave; empty before the first one.
pub fn of(operation: &Operation) -> &str {
    let mut summaries = operation.steps.iter().rev().filter_map(|step| step.summary.split_once(SEPARATOR));
    summaries.next().map_or("", |(_, checked)| checked)
}

/// The text to append to the summary of `step`.
pub(crate) fn suffix(round: &PlanningRound<'_>, step: &Step) -> String {
    if step.kind != StepKind::Enable {
        return String::new();
    }
    let mut nodes = TrafficCoverage::default();
    for (node, entry) in passed_waves(round).chain([step]).flat_map(Step::verified_nodes) {
        if !round.operation.has_departed(node) {
            nodes.add(round, node, watch(round, node, entry));
        }
    }

    let mut parts = match round.operation.policy.traffic {
        TrafficCheck::Off if round.state.feature_level < Level::THREE => {
            vec!["not checked (a member runs an older kctl)".to_owned()]
        }
        TrafficCheck::Off => vec!["not checked (--no-traffic-check)".to_owned()],
        TrafficCheck::Report | TrafficCheck::Enforce => traffic(round, &nodes),
    };
    parts.extend(probes(round, &nodes));
    if round.operation.policy.watches() && !nodes.unwatched.is_empty() {
        parts.push(format!("not checked on {} (no report from the agent)", names(&nodes.unwatched)));
    }
    parts.extend(bake(round, step));
    format!("{SEPARATOR}{}", parts.join("; "))
}

#[derive(Default)]
struct TrafficCoverage<'a> {
    watches: Vec<&'a Watch>,
    /// The watches of nodes with a readable error log.
    checked: Vec<&'a Watch>,
    /// With the reason.
    unreadable: Vec<(&'a str, &'a str)>,
    unwatched: Vec<&'a str>,
}

impl<'a> TrafficCoverage<'a> {
    fn add(&mut self, round: &PlanningRound<'a>, node: &'a NodeId, watch: Option<&'a Watch>) {
        let Some(watch) = watch.filter(|_| round.fleet.liveness(node, round.now) != Liveness::Lost) else {
            return self.unwatched.push(node.as_str());
        };
        self.watches.push(watch);
        match round.fleet.status(node).and_then(|status| status.traffic.as_ref()?.unreadable.as_ref()) {
            Some(why) => self.unreadable.push((node.as_str(), why)),
            None => self.checked.push(watch),
        }
    }
}

fn traffic(round: &PlanningRound<'_>, nodes: &TrafficCoverage<'_>) -> Vec<String> {
    let mut parts = Vec::new();
    if !nodes.checked.is_empty() {
        let requests: u64 = nodes.checked.iter().filter_map(|watch| watch.requests).sum();
        let is_counted = nodes.checked.iter().all(|watch| watch.requests.is_some());
        let errors = errors(round, &nodes.checked);
        let attaches = round.operation.steps.iter().any(|step| step.kind == StepKind::Attach);
        let requests = match requests {
            _ if attaches => {
                Err("no traffic seen (the configurations came back last; check with kctl status)")
            }
            _ if !is_in_use(round) => Err("no traffic seen (the plugin has no configurations)"),
            0 if is_counted => Err("no traffic seen"),
            0 => Ok("requests not counted (no access log or Status API)".into()),
            requests => Ok(count(requests, "request")),
        };
        parts.push(match (requests, errors) {
            (Ok(requests), errors) => format!("{requests}, {}", errors.as_deref().unwrap_or("no errors")),
            (Err(none), Some(errors)) => format!("{none}, {errors}"),
            (Err(none), None) => none.into(),
        });
    }

    let stray = || nodes.checked.iter().flat_map(|watch| &watch.errors).filter(|error| !names_plugin(error));
    if let Some(first) = stray().next() {
        let total = count(stray().map(|error| error.count).sum(), "timer error");
        parts.push(format!("{total} that Kong's log assigns to no plugin, such as {}", first.message()));
    }
    if let Some((_, why)) = nodes.unreadable.first() {
        let ids: Vec<_> = nodes.unreadable.iter().map(|(node, _)| node).collect();
        parts.push(format!("cannot read the error log on {} ({why})", names(&ids)));
    }
    parts
}

/// The errors that did not stop the operation.
fn errors(round: &PlanningRound<'_>, watches: &[&Watch]) -> Option<String> {
    let all = || watches.iter().flat_map(|watch| &watch.errors).filter(|error| names_plugin(error));
    let total = count(all().map(|error| error.count).reduce(u64::saturating_add)?, "error");
    Some(match all().find(|error| is_new(round, error)) {
        Some(error) => format!("{total}, such as {}", error.message()),
        None => format!("no new errors ({total} that the former release had too)"),
    })
}

fn probes(round: &PlanningRound<'_>, nodes: &TrafficCoverage<'_>) -> Option<String> {
    round.operation.policy.probes.first()?;
    let passed = count(nodes.watches.iter().map(|watch| u64::from(watch.probes_passed)).sum(), "probe");
    Some(match nodes.watches.iter().filter(|watch| watch.probes_passed == 0).count() {
        0 => format!("{passed} passed"),
        without => format!("{passed} passed, none sent on {} without a proxy", count(without as u64, "node")),
    })
}

/// The part of `--bake` that was skipped.
fn bake(round: &PlanningRound<'_>, step: &Step) -> Option<String> {
    let operation = round.operation;
    if operation.policy.bake_ms == 0 {
        return None;
    }
    let follows = operation.cursor + 1 < operation.steps.len();
    let baked: Vec<_> =
        passed_waves(round).chain(follows.then_some(step)).flat_map(Step::verified_nodes).collect();
    if baked.is_empty() {
        return Some("no bake (there is only one wave)".into());
    }

    let uncounted =
        baked.iter().filter(|(node, _)| round.heard(node).is_none_or(|r| r.status.served.is_none()));
    let uncounted: Vec<_> = uncounted.map(|(node, _)| node.as_str()).collect();
    (!uncounted.is_empty()).then(|| {
        format!("status codes not compared on {} (no counters of the prometheus plugin)", names(&uncounted))
    })
}

/// `1 request`, `2 requests`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
