//! Says what was checked on traffic, and what could not be.
//!
//! The sentence is part of each wave's summary and covers the waves so far. So it is replicated with the barrier.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::attention::names;
use kctl_shared::evidence::duration;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::plural::{count, verb};
use kctl_shared::time::Timestamp;
use kctl_shared::timeline::Counts;
use kctl_shared::traffic::Watch;

use super::release::Rollout;
use super::verdict::{self, Certainty, Finding, Harm, LEAST_BASELINE};
use super::witness::Witness;
use super::{is_in_use, is_new, later, names_plugin, passed_waves, removal, watch};
use crate::rollout::PlanningRound;
use crate::rollout::fleet::{Fleet, Liveness};
use crate::state::model::ClusterState;
use crate::state::operation::{Operation, OperationKind, Step, StepKind, TrafficCheck};

pub(super) const UNCHECKED: &str = "not checked (--no-traffic-check)";
pub const OLDER_MEMBER: &str = "not checked (a member runs an older kctl)";

/// Stands between the summary of a wave and this sentence.
const SEPARATOR: &str = "; traffic: ";

/// The sentence of the operation's latest wave; empty before the first one.
pub fn of(operation: &Operation) -> &str {
    let mut summaries = operation
        .steps
        .iter()
        .rev()
        .filter_map(|step| step.summary.split_once(SEPARATOR));
    summaries.next().map_or("", |(_, checked)| checked)
}

/// The text to append to the summary of `step`.
pub(crate) fn suffix(round: &PlanningRound<'_>, step: &Step) -> String {
    let sentence = match step.kind {
        StepKind::Enable => Some(of_release(round, step)),
        StepKind::Disable => Some(of_removal(round)),
        StepKind::Restore if round.operation.kind != OperationKind::Remove => of_rollback(round),
        _ => None,
    };
    sentence
        .map(|sentence| format!("{SEPARATOR}{sentence}"))
        .unwrap_or_default()
}

fn of_release(round: &PlanningRound<'_>, step: &Step) -> String {
    let mut nodes = TrafficCoverage::default();
    for (node, entry) in passed_waves(round)
        .chain([step])
        .flat_map(Step::verified_nodes)
    {
        if !round.operation.has_departed(node) {
            nodes.add(round, node, watch(round, node, entry));
        }
    }

    let mut parts = match round.operation.policy.traffic {
        TrafficCheck::Off if round.state.feature_level < Level::THREE => {
            vec![OLDER_MEMBER.to_owned()]
        }
        TrafficCheck::Off => vec![UNCHECKED.to_owned()],
        TrafficCheck::Report | TrafficCheck::Enforce => traffic(round, &nodes),
    };
    parts.extend(probes(round, &nodes));
    if round.operation.policy.watches() && !nodes.unwatched.is_empty() {
        parts.push(format!(
            "not checked on {} (no report from the agent)",
            names(&nodes.unwatched)
        ));
    }
    parts.extend(bake(round, step));
    parts.join("; ")
}

fn of_removal(round: &PlanningRound<'_>) -> String {
    match removal::began(round) {
        Some(at) => of_group(
            round.state,
            round.fleet,
            &round.operation.group,
            &removal::findings(round, at),
            at,
        ),
        None if round.state.feature_level < Level::FOUR => OLDER_MEMBER.to_owned(),
        None => UNCHECKED.to_owned(),
    }
}

/// The sentence for a change at `at` that reached all nodes of the group.
pub(super) fn of_group(
    state: &ClusterState,
    fleet: &Fleet,
    group: &GroupName,
    judged: &[(Witness<'_>, Vec<Finding>)],
    at: Timestamp,
) -> String {
    let all: Counts = judged
        .iter()
        .map(|(witness, _)| witness.history.since(at))
        .sum();
    let errors = match all.lua_errors {
        0 => "no errors".to_owned(),
        errors => count(errors, "uncaught error"),
    };
    let mut parts = vec![match all.requests {
        0 if all.lua_errors == 0 => "no traffic seen".to_owned(),
        requests => format!("{}, {errors}", count(requests, "request")),
    }];
    parts.extend(measured(
        judged
            .iter()
            .map(|(witness, findings)| (*witness, at, findings.clone())),
    ));

    let unreadable = judged
        .iter()
        .filter_map(|(w, _)| Some((w.node.as_str(), w.traffic.unreadable.as_deref()?)));
    parts.extend(unreadable_logs(&unreadable.collect::<Vec<_>>()));
    let silent = state
        .staying_in(group)
        .map(|(node, _)| node)
        .filter(|node| Witness::of(fleet, node).is_none());
    let silent: Vec<_> = silent.map(NodeId::as_str).collect();
    parts.extend((!silent.is_empty()).then(|| unmeasured(&silent)));
    parts.join("; ")
}

/// All that clients got from a release that was rolled back for its harm.
fn of_rollback(round: &PlanningRound<'_>) -> Option<String> {
    let operation = round.operation;
    let code = &operation.error.as_ref()?.code;
    let rollout = Rollout::of(round.state, round.fleet, operation, round.now);

    let mut all = Counts::default();
    let mut own_errors = 0;
    let mut ms = 0;
    let mut nodes = Vec::new();
    for (node, (witness, at)) in &rollout.changed {
        all += witness.history.since(*at);
        let errors = witness
            .traffic
            .errors
            .iter()
            .filter(|error| error.release == Some(operation.release));
        own_errors += errors.map(|error| error.count).sum::<u64>();
        ms = ms.max(
            witness
                .history
                .reloads()
                .next()
                .unwrap_or_default()
                .since(*at),
        );
        nodes.push(node.as_str());
    }

    let what = match code {
        _ if nodes.is_empty() => return None,
        code if *code == Harm::Throws.code() => count(
            if own_errors > 0 {
                own_errors
            } else {
                all.lua_errors
            },
            "error",
        ),
        code if *code == Harm::Crashes.code() => count(all.crashes, "crashed worker"),
        code if *code == Harm::ServerErrors.code() => {
            format!("{} with 5xx", count(all.server_errors, "answer"))
        }
        code if *code == Harm::Rejections.code() => {
            format!("{} with 4xx", count(all.client_errors, "answer"))
        }
        code if *code == Harm::Slowness.code() => "slow answers".to_owned(),
        _ => return None,
    };
    Some(format!("{what} in {} on {}", duration(ms), names(&nodes)))
}

/// What was worse without failing a node, and what the nodes could not measure. Each node comes with the time of its change.
fn measured<'a>(
    nodes: impl Iterator<Item = (Witness<'a>, Timestamp, Vec<Finding>)>,
) -> Vec<String> {
    let mut all = Counts::default();
    let mut told = BTreeSet::new();
    let mut parts = Vec::new();
    let mut lacking: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut growth = None;
    for (Witness { node, history, .. }, at, findings) in nodes {
        let since = history.since(at);
        let before = verdict::past(history, at);
        all += since;
        // The first moments after a reload are always slow.
        let telling = findings
            .into_iter()
            .filter(|f| f.harm != Harm::Slowness || f.certainty != Certainty::Suspected);
        parts.extend(
            telling
                .filter(|f| told.insert(f.harm.code()))
                .map(|f| format!("on {node} {}", f.figures)),
        );
        growth = growth.or_else(|| Some(format!("on {node} {}", later::grown(history.growth()?))));

        let gaps = [
            (
                since.outage_ms > 0,
                ("some requests not checked", "the database was unreachable"),
            ),
            (
                2 * since.answers() < since.requests,
                ("status codes not measured", "no readable access log"),
            ),
            (
                since.readings + since.waited_ms + before.readings == 0,
                ("time not measured", "no Status or Admin API"),
            ),
            (
                before.requests < LEAST_BASELINE,
                ("4xx and time not compared", "no requests before"),
            ),
        ];
        for (_, gap) in gaps
            .into_iter()
            .filter(|(is_so, _)| *is_so && since.requests > 0)
        {
            lacking.entry(gap).or_default().push(node.as_str());
        }
    }

    if all.server_errors > 0 && !told.contains(&Harm::ServerErrors.code()) {
        let answers = count(all.answers(), "answer");
        let were = verb(all.server_errors, "were");
        parts.push(format!(
            "{} of {answers} {were} 5xx, no clear rise",
            all.server_errors
        ));
    }
    let gaps = lacking
        .iter()
        .map(|((what, why), nodes)| format!("{what} on {} ({why})", names(nodes)));
    parts.into_iter().chain(growth).chain(gaps).collect()
}

fn unmeasured(nodes: &[&str]) -> String {
    format!(
        "answers, time and crashes not measured on {} (no figures from the agent)",
        names(nodes)
    )
}

/// `nodes`: each with the reason.
fn unreadable_logs(nodes: &[(&str, &str)]) -> Option<String> {
    let ids: Vec<_> = nodes.iter().map(|(node, _)| node).collect();
    nodes
        .first()
        .map(|(_, why)| format!("cannot read the error log on {} ({why})", names(&ids)))
}

#[derive(Default)]
struct TrafficCoverage<'a> {
    nodes: Vec<&'a NodeId>,
    watches: Vec<&'a Watch>,
    /// The watches of nodes with a readable error log.
    checked: Vec<&'a Watch>,
    /// With the reason.
    unreadable: Vec<(&'a str, &'a str)>,
    unwatched: Vec<&'a str>,
}

impl<'a> TrafficCoverage<'a> {
    fn add(&mut self, round: &PlanningRound<'a>, node: &'a NodeId, watch: Option<&'a Watch>) {
        let Some(watch) = watch.filter(|_| round.fleet.liveness(node, round.now) != Liveness::Lost)
        else {
            return self.unwatched.push(node.as_str());
        };
        self.nodes.push(node);
        self.watches.push(watch);
        match round
            .fleet
            .status(node)
            .and_then(|status| status.traffic.as_ref()?.unreadable.as_ref())
        {
            Some(why) => self.unreadable.push((node.as_str(), why)),
            None => self.checked.push(watch),
        }
    }
}

fn traffic(round: &PlanningRound<'_>, nodes: &TrafficCoverage<'_>) -> Vec<String> {
    let mut parts = Vec::new();
    if !nodes.checked.is_empty() {
        let requests: u64 = nodes
            .checked
            .iter()
            .filter_map(|watch| watch.requests)
            .sum();
        let is_counted = nodes.checked.iter().all(|watch| watch.requests.is_some());
        let errors = errors(round, &nodes.checked);
        let attaches = round
            .operation
            .steps
            .iter()
            .any(|step| step.kind == StepKind::Attach);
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
            (Ok(requests), errors) => {
                format!("{requests}, {}", errors.as_deref().unwrap_or("no errors"))
            }
            (Err(none), Some(errors)) => format!("{none}, {errors}"),
            (Err(none), None) => none.into(),
        });
    }

    let stray = || {
        nodes
            .checked
            .iter()
            .flat_map(|watch| &watch.errors)
            .filter(|error| !names_plugin(error))
    };
    if let Some(first) = stray().next() {
        let total = count(stray().map(|error| error.count).sum::<u64>(), "timer error");
        parts.push(format!(
            "{total} that Kong's log assigns to no plugin, such as {}",
            first.message()
        ));
    }
    parts.extend(unreadable_logs(&nodes.unreadable));

    let rollout = Rollout::of(round.state, round.fleet, round.operation, round.now);
    let judged = nodes.nodes.iter().filter_map(|node| {
        let (witness, at) = *rollout.changed.get(node)?;
        Some((witness, at, rollout.findings(node)))
    });
    parts.extend(measured(judged));
    let older = nodes
        .nodes
        .iter()
        .filter(|node| !rollout.changed.contains_key(**node))
        .map(|node| node.as_str());
    let older: Vec<_> = older.collect();
    parts.extend((!older.is_empty()).then(|| unmeasured(&older)));
    parts
}

/// The errors that did not stop the operation.
fn errors(round: &PlanningRound<'_>, watches: &[&Watch]) -> Option<String> {
    let all = || {
        watches
            .iter()
            .flat_map(|watch| &watch.errors)
            .filter(|error| names_plugin(error))
    };
    let total = count(
        all().map(|error| error.count).reduce(u64::saturating_add)?,
        "error",
    );
    Some(match all().find(|error| is_new(round, error)) {
        Some(error) => format!("{total}, such as {}", error.message()),
        None => format!("no new errors ({total} that the former release had too)"),
    })
}

fn probes(round: &PlanningRound<'_>, nodes: &TrafficCoverage<'_>) -> Option<String> {
    round.operation.policy.probes.first()?;
    let passed = count(
        nodes
            .watches
            .iter()
            .map(|watch| u64::from(watch.probes_passed))
            .sum::<u64>(),
        "probe",
    );
    Some(
        match nodes
            .watches
            .iter()
            .filter(|watch| watch.probes_passed == 0)
            .count()
        {
            0 => format!("{passed} passed"),
            without => format!(
                "{passed} passed, none sent on {} without a proxy",
                count(without, "node")
            ),
        },
    )
}

/// Says that `--bake` had no effect.
fn bake(round: &PlanningRound<'_>, step: &Step) -> Option<String> {
    let operation = round.operation;
    let follows = operation.cursor + 1 < operation.steps.len();
    let mut baked = passed_waves(round)
        .chain(follows.then_some(step))
        .flat_map(Step::verified_nodes);
    (operation.policy.bake_ms > 0 && baked.next().is_none())
        .then(|| "no bake (there is only one wave)".into())
}
