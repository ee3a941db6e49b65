//! Gets a plugin's configurations (`entities`) out of Kong during a removal, and keeps them out.
//!
//! One node, the *applier*, scans Kong for them and deletes them in the step `Detach`. The module
//! `assignment` chooses that node, and `step` plans that step.
//!
//! The applier goes on scanning in later steps. If a configuration appears again, the removal
//! starts over. Whenever its task changes, the applier gets a new *grant*, a log position that its
//! reports quote. Scans under an older grant do not count.

mod assignment;
mod step;

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::plural;
use kctl_protocol::spec::{EntityReport, Failure, KongRole};
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::{EntityWork, Operation, OperationStep, Phase, StepKind};

use super::data_planes::{self, WaitUntil};
use super::round::{Decision, PlanningRound};
use super::runbook;
use super::waiting::WaitingOn;

pub(crate) use self::step::decide_step;

/// How often the removal may start over for a re-created entity, before it stops and reports that.
const MAX_RESTARTS: usize = 3;

/// Keeps an applier assigned, and returns the operation to the detach step if an entity appears
/// after it.
///
/// `appliers`: nodes that work on entities for any operation.
pub(crate) fn decide_applier_work(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    appliers: &mut BTreeSet<NodeId>,
) -> Decision {
    if round.operation.entity_work().is_none() || has_only_data_planes(round) {
        return Decision::default();
    }
    assignment::decide(round, appliers).or_else(|| decide_restart(round, step))
}

/// Starts the removal over if an entity has appeared again.
fn decide_restart(round: &PlanningRound<'_>, step: &OperationStep) -> Decision {
    let operation = round.operation;
    // Only an entity that is found after the detach step restarts the removal. After an abort, the
    // applier's work is no longer `Detach`, and entities may exist.
    if step.kind == StepKind::Detach || operation.entity_work() != Some(EntityWork::Detach) {
        return Decision::default();
    }
    let entity_count = match find_current_scan(round) {
        Some(scan) => scan.entities.len(),
        // Without a scan, it is only known that there is at least one.
        None if is_deadlocked_by_entity(round, step) => 1,
        None => 0,
    };
    if entity_count == 0 {
        return Decision::default();
    }
    // Each restart has added another detach step.
    let restarts = operation.steps_of(StepKind::Detach).skip(1).count();
    if restarts >= MAX_RESTARTS {
        return wait_for_recreated_entities(round, entity_count);
    }
    let steps = runbook::detach_again(round.state, operation);
    Decision::propose(round.reroute_command(Phase::Progressing, None, steps))
}

/// Whether a node refuses to drop the plugin because of an entity, while the applier is busy with
/// another operation.
///
/// Waiting for a scan could deadlock. If one command started both operations, they share a reload.
/// The entity blocks that reload, so the other operation would never free the applier.
fn is_deadlocked_by_entity(round: &PlanningRound<'_>, step: &OperationStep) -> bool {
    if find_operation_ahead(round).is_none() {
        return false;
    }
    let plugin = &round.operation.plugin;
    step.nodes
        .iter()
        .filter_map(|(node, entry)| round.fleet.answer(node, plugin, entry.grant?))
        .filter_map(|status| status.waiting.as_ref())
        .any(|obstacle| is_caused_by_entity_of(plugin, obstacle))
}

/// Whether a node waits because Kong has an entity of `plugin`, which would no longer be enabled.
fn is_caused_by_entity_of(plugin: &PluginName, obstacle: &Failure) -> bool {
    let Some(facts) = &obstacle.facts else {
        return false;
    };
    obstacle.code == Code::IN_USE_NOT_ENABLED && facts.plugins.contains(&plugin.to_string())
}

/// The other operation that this one's applier works for instead.
fn find_operation_ahead<'a>(round: &PlanningRound<'a>) -> Option<&'a Operation> {
    let applier = round.operation.applier.as_ref()?;
    let status = &round.current_report(&applier.node)?.status;
    if status.entity_report_of(&round.operation.id).is_some() {
        return None;
    }
    let task = status.task.as_ref()?;
    round
        .state
        .live_operations()
        .find(|other| other.id == task.operation)
}

/// Checks that a scan has found no entity since the last node dropped the plugin. Returns `None` if
/// so, and otherwise the reason to wait. The applier got a new grant when that node dropped the
/// plugin, so any scan under its current grant is late enough.
pub(crate) fn check_final_scan(round: &PlanningRound<'_>, since: Timestamp) -> Option<WaitingOn> {
    let scan = find_current_scan(round);
    let is_scan_clean = scan.is_some_and(|scan| scan.entities.is_empty() && scan.waiting.is_none());
    if is_scan_clean || has_only_data_planes(round) {
        return None;
    }

    let (reason, message) = match scan.and_then(|scan| scan.waiting.as_ref()) {
        Some(outage) if outage.code == Code::DATABASE_UNREACHABLE => {
            (outage.code.clone(), outage.message.clone())
        }
        _ => (
            Code::SCANNING,
            "one more scan for plugin configurations is needed".to_owned(),
        ),
    };
    let node = round.operation.applier_node();
    Some(WaitingOn::new(node, reason, message, since))
}

/// Whether the group has only data planes without an Admin API, so that no node can scan entities.
///
/// Their Kong control plane had lost the plugin before this removal could begin. Either it is in
/// another group, or a person has confirmed this with `--configs-gone`.
fn has_only_data_planes(round: &PlanningRound<'_>) -> bool {
    // Ignore the ephemeral nodes that have stopped reporting: operations go on without them.
    let nodes = round.state.nodes_of(&round.operation.group);
    let mut nodes = nodes
        .filter(|(_, node)| node.silent_since().is_none())
        .peekable();
    let has_nodes = nodes.peek().is_some();
    has_nodes && nodes.all(|(id, node)| !node.facts.has_admin_api && is_data_plane(round, id))
}

fn is_data_plane(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    match round.fleet.status(node) {
        Some(status) => status.kong.role == KongRole::DataPlane,
        // Until the node reports, go by `--configs-gone`, which is only for data planes.
        None => round.operation.policy.configs_gone,
    }
}

/// The applier's scan under its current grant, once it has a result or an obstacle.
pub(crate) fn find_current_scan<'a>(round: &PlanningRound<'a>) -> Option<&'a EntityReport> {
    let applier = round.operation.applier.as_ref()?;
    let report = round.current_report(&applier.node)?;
    let scan = report.status.entity_report_of(&round.operation.id)?;
    let is_current = scan.grant == applier.grant;
    let has_result = scan.scans > 0 || scan.waiting.is_some();
    (is_current && has_result).then_some(scan)
}

fn wait_for_recreated_entities(round: &PlanningRound<'_>, count: usize) -> Decision {
    let message = format!(
        "{} of {} {} created again and again; stop the tool or person that creates them, \
         then delete them",
        plural::count(count, "configuration"),
        round.operation.plugin,
        plural::verb(count, "were")
    );
    let since = round.step_started_at();
    Decision::wait([WaitingOn::new(None, Code::ENTITY_RECREATED, message, since)])
}

/// Returns the wait for a data plane that still runs an older configuration; `scan.late` lists
/// these data planes. `until` says when to give up on a disconnected data plane.
pub(super) fn check_data_planes(
    round: &PlanningRound<'_>,
    scan: &EntityReport,
    until: WaitUntil,
) -> Option<WaitingOn> {
    let plane = data_planes::find_lagging(round.state, round.fleet, round.now, &scan.late, until)?;
    let since = round.step_started_at();
    Some(WaitingOn::new(
        plane.node,
        data_planes::BEHIND,
        plane.message,
        since,
    ))
}
