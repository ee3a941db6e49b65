//! Lets a change end only when clients get its configurations (I25).
//!
//! Kong's workers take a while to use an entity that was written, and no API tells when they do. So the leader waits for as long
//! as Kong's settings allow, also for idle nodes: their next request may come at any moment.

use std::collections::BTreeMap;

use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, is_about_file};
use kctl_shared::name::{GroupName, NodeId};
use kctl_shared::spec::{Failure, KongState};
use kctl_shared::time::Timestamp;

use super::data_planes::{self, WaitUntil};
use super::fleet::{Fleet, Liveness};
use super::traffic::witness::Witness;
use super::{PlanningRound, WaitingOn, configs};
use crate::state::command::Command;
use crate::state::model::{ClusterState, Group};
use crate::state::operation::{OperationKind, StepKind};

/// How long an upgrade waits for the comparison. A data plane takes up to 10 seconds to connect again after a reload.
const UPGRADE_DEADLINE_MS: u64 = 60_000;

/// Why not all workers may use the entities yet that were `written`. The node `writer` need not poll the database for them.
pub(super) fn propagation(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    writer: Option<&NodeId>,
    written: Timestamp,
) -> Option<WaitingOn> {
    let delays = state.nodes_of(group).filter_map(|(node, _)| {
        let kong = &fleet.status(node)?.kong;
        let poll_ms = if writer == Some(node) {
            0
        } else {
            kong.poll_ms
        };
        (kong.state == KongState::Running).then_some(poll_ms.saturating_add(kong.rebuild_ms))
    });
    let delay_ms = delays.max().unwrap_or_default();
    let message = format!(
        "up to {} s until every worker serves the configurations",
        delay_ms.div_ceil(1000)
    );
    (now.since(written) < delay_ms).then_some(WaitingOn {
        node: None,
        reason: Code::PROPAGATION,
        message,
        since: written,
    })
}

/// As [`propagation`], for entities that a node of the operation's group has written.
pub(super) fn after_writing(round: &PlanningRound<'_>, written: Timestamp) -> Option<WaitingOn> {
    let group = &round.operation.group;
    // Appliers can change, so the writer is certain only in a group of one.
    let mut nodes = round.state.nodes_of(group).map(|(node, _)| node);
    let only_node = nodes.next().xor(nodes.next());
    propagation(
        round.state,
        round.fleet,
        round.now,
        group,
        only_node,
        written,
    )
}

/// Ends an operation whose steps are over, once its configurations are served or cannot be.
pub(super) fn finish(round: &mut PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    let attach = operation
        .steps
        .last()
        .filter(|step| step.kind == StepKind::Attach);
    if let Some(waiting) = attach.and_then(|step| after_writing(round, step.finished_at?)) {
        return round.wait(waiting);
    }

    let mut unserved = BTreeMap::new();
    let group = round.state.groups.get(&operation.group)?;
    if group
        .configs
        .finishing
        .contains_key(operation.plugin.as_str())
    {
        let workers = configs::workers(round.state, &operation.group, &group.configs);
        for node in workers.filter(|node| !operation.interventions.excused.contains_key(*node)) {
            let report = configs::report_of(round.state, round.fleet, &group.configs, node);
            match find_obstacle(round, group, node, report) {
                Some(why) if may_pass(round, &why) => {
                    let since = operation.progressed_at();
                    return round.wait(WaitingOn {
                        node: Some(node.clone()),
                        reason: why.code,
                        message: why.message,
                        since,
                    });
                }
                Some(why) => drop(unserved.insert(String::new(), why)),
                None => {
                    unserved.extend(report.into_iter().flat_map(|report| lacking(round, report)))
                }
            }
        }
    }
    Some(Command::FinishOperation {
        operation: operation.id.clone(),
        phase: operation.final_phase(),
        unserved,
    })
}

/// Why the configurations that `node` writes may not be served yet.
fn find_obstacle(
    round: &PlanningRound<'_>,
    group: &Group,
    node: &NodeId,
    report: Option<&ConfigReport>,
) -> Option<Failure> {
    let PlanningRound {
        state,
        fleet,
        now,
        operation,
        ..
    } = *round;
    if !fleet.configures(node, now) && fleet.liveness(node, now) != Liveness::Unknown {
        // A database has the entities without this node, and an ephemeral node may have gone.
        let is_needed = group.configs.in_files && !state.is_ephemeral(node);
        let message = format!(
            "{node} cannot write the configurations, because its agent or its Kong does not answer"
        );
        return is_needed.then(|| Failure::new(Code::ADMIN_API_UNREACHABLE, message));
    }
    let Some(report) = report.filter(|report| report.is_done()) else {
        let working = || {
            Failure::new(
                Code::IN_PROGRESS,
                format!("{node} has not finished with the configurations"),
            )
        };
        return Some(
            report
                .and_then(|report| report.waiting.clone())
                .unwrap_or_else(working),
        );
    };

    // Data planes of other groups get the release from another operation, and may reject the configurations until then.
    let is_changed =
        |plane: &NodeId| operation.nodes().contains(plane) && !operation.unserved().contains(plane);
    let mut late = report
        .late
        .chunks(1)
        .filter_map(|plane| data_planes::behind(state, fleet, now, plane, WaitUntil::Stopped));
    if let Some(plane) = late.find(|plane| plane.node.is_some_and(is_changed)) {
        return Some(Failure::new(data_planes::BEHIND, plane.message));
    }

    let by_agent = report.healed.as_ref()?.at;
    let written = Witness::of(fleet, node).map_or(by_agent, |witness| witness.exact_time(by_agent));
    after_writing(round, written).map(|waiting| Failure::new(waiting.reason, waiting.message))
}

/// The operation locks its plugin and can no longer be aborted. So it waits neither for a person, nor without a limit.
fn may_pass(round: &PlanningRound<'_>, why: &Failure) -> bool {
    let operation = round.operation;
    let deadline_ms = if operation.kind == OperationKind::Upgrade {
        UPGRADE_DEADLINE_MS
    } else {
        operation.policy.node_deadline_ms
    };
    let since = operation.progressed_at().max(round.fleet.leader_since);
    !is_about_file(&why.code) && round.now.since(since) < deadline_ms
}

/// The configurations of the operation's plugin that Kong has rejected.
fn lacking(round: &PlanningRound<'_>, report: &ConfigReport) -> BTreeMap<String, Failure> {
    let mut refused = report.refused.clone();
    refused.retain(|id, _| {
        report
            .lacking
            .get(id)
            .is_some_and(|plugin| plugin == round.operation.plugin.as_str())
    });
    refused
}
