//! Gets a plugin's configurations (*entities*) out of Kong during a removal, and keeps them out.
//!
//! One node, the *applier*, scans and deletes entities under a lease. Removals that run together
//! choose different appliers where they can. In the *detach* step,
//!
//! 1. the applier scans Kong, and saves the entities that it finds,
//! 2. the leader records their ids in the log, which allows the applier to delete them, and
//! 3. the *detach barrier* passes after two complete scans that find nothing, once Kong's workers
//!    have had time to notice.
//!
//! The applier goes on scanning in later steps. If an entity appears again, the removal starts
//! over. Whenever its task changes, the applier gets a new *grant*, a log position that its reports
//! quote. Scans under an older grant do not count.
//!
//! `--step` pauses the operation *before* the barrier, because a barrier that was passed days ago
//! proves nothing.
//!
//! A `plan…` function returns the command to propose. `round.wait` and `round.wait_for` record a
//! reason to wait instead, and return `None`.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::plural;
use kctl_shared::spec::{EntityReport, KongRole, Stage};
use kctl_shared::time::Timestamp;

use super::applier::{self, Choice, CurrentApplier};
use super::data_planes::{self, LaggingPlane, WaitUntil};
use super::fleet::{AgentReport, Liveness};
use super::round::PlanningRound;
use super::waiting::WaitingOn;
use super::{limits, propagation, runbook, traffic};
use crate::state::command::Command;
use crate::state::operation::{EntityWork, Operation, Phase, Step, StepKind};

/// Complete scans in sequence that must find nothing.
const EMPTY_SCANS: u64 = 2;
/// How often the removal may start over for a re-created entity, before it stops and reports that.
const MAX_RESTARTS: usize = 3;
/// How often further entities may be recorded, over all detach steps, before the removal stops too.
const MAX_RERECORDED: u32 = 9;

/// Keeps an applier assigned, and returns the operation to the detach step if an entity appears
/// after that barrier.
///
/// `appliers`: nodes that work on entities for any operation.
pub(crate) fn plan_entity_work(
    round: &mut PlanningRound<'_>,
    step: &Step,
    appliers: &mut BTreeSet<NodeId>,
) -> Option<Command> {
    let operation = round.operation;
    let work = operation.entity_work()?;
    if has_only_data_planes(round) {
        return None;
    }

    if let Some(command) = plan_applier(round, appliers) {
        return Some(command);
    }

    // Only an entity that is found after the detach step restarts the removal. After an abort, the
    // applier's work is no longer `Detach`, and entities may exist.
    if step.kind == StepKind::Detach || work != EntityWork::Detach {
        return None;
    }
    let found = match applier_report(round) {
        Some((scan, _)) => scan.entities.len(),
        // Without a scan, it is only known that there is at least one.
        None if is_found_while_queued(round, step) => 1,
        None => 0,
    };
    if found == 0 {
        return None;
    }

    // Something has created an entity again.
    let attempts = operation
        .steps
        .iter()
        .filter(|step| step.kind == StepKind::Detach)
        .count();
    if attempts > MAX_RESTARTS {
        return round.wait(waiting_on_recreated_entities(round, found));
    }
    let no_error = None;
    Some(round.reroute_command(
        Phase::Progressing,
        no_error,
        runbook::detach_again(round.state, operation),
    ))
}

/// Whether a node has found an entity while the applier scans for another operation. If both are in
/// one batch, that entity blocks their common reload, so the applier would never become free.
fn is_found_while_queued(round: &PlanningRound<'_>, step: &Step) -> bool {
    if find_operation_ahead(round).is_none() {
        return false;
    }
    let plugin = &round.operation.plugin;
    step.nodes
        .iter()
        .filter_map(|(node, entry)| {
            round
                .fleet
                .answer(node, plugin, entry.grant?)?
                .waiting
                .as_ref()
        })
        .filter(|obstacle| obstacle.code == Code::IN_USE_NOT_ENABLED)
        .filter_map(|obstacle| obstacle.facts.as_ref())
        .any(|facts| facts.plugins.contains(&plugin.to_string()))
}

/// The other operation that this one's applier works for.
fn find_operation_ahead<'a>(round: &PlanningRound<'a>) -> Option<&'a Operation> {
    let applier = round.operation.applier.as_ref()?;
    let task = round.current_report(&applier.node)?.status.task.as_ref()?;
    round
        .state
        .live_operations()
        .find(|other| other.id == task.operation && other.id != round.operation.id)
}

/// The detach step: records the entities that a scan found, has them deleted, and ends once scans
/// find none.
pub(crate) fn plan(round: &mut PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;

    // A group of data planes has no entities to delete, and no Admin API for an applier.
    if has_only_data_planes(round) {
        let summary = if operation.policy.configs_gone {
            "not checked: a person confirmed that the control plane has no configurations of \
             the plugin"
        } else {
            "these data planes take their configuration from another group, \
             which no longer has the plugin"
        };
        return Some(end_step_command(round, summary.into()));
    }

    // Wait for a scan under the applier's current grant. An older scan may have missed entities.
    let applier = operation.applier.as_ref()?.node.clone();
    let Some((scan, agent_report)) = applier_report(round) else {
        let message = match find_operation_ahead(round) {
            Some(Operation { id, plugin, .. }) => {
                format!("{applier} first works for {plugin}: kctl operation status {id}")
            }
            None => format!("{applier} is scanning Kong's plugin configurations"),
        };
        return round.wait_for(&applier, Code::IN_PROGRESS, message);
    };
    if let Some(obstacle) = &scan.waiting {
        let in_files = round.state.has_configs_in_files(&operation.group);
        // kctl deletes its own entries from the file, but not while the node is held.
        if obstacle.code == Code::DECLARED_IN_FILE && in_files && round.state.is_held(&applier) {
            let message =
                format!("node {applier} is held; to continue: kctl node unhold {applier}");
            return round.wait_for(&applier, Code::NODE_HELD, message);
        }
        return round.wait_for(&applier, obstacle.code.clone(), obstacle.message.clone());
    }

    // The applier's scan covers only its own Kong.
    // Data planes and other nodes' declarative files may still have the plugin.
    if let Some(late) = data_planes::find_lagging(
        round.state,
        round.fleet,
        round.now,
        &scan.late,
        WaitUntil::Gone,
    ) {
        return wait_for_plane(round, late);
    }
    let declaring_nodes = find_other_declaring_nodes(round, &applier);
    if !declaring_nodes.is_empty() {
        for node in declaring_nodes {
            let message = describe_declaration(round, node);
            round.wait_for(node, Code::DECLARED_IN_FILE, message);
        }
        return None;
    }

    let unrecorded = find_unrecorded_entities(operation, scan);
    if !unrecorded.is_empty() {
        return plan_recording(round, &applier, scan, unrecorded);
    }

    // All entities found are recorded. Wait until consecutive scans find none.
    match agent_report.empty_since {
        Some(empty_since) if scan.empty_in_a_row >= EMPTY_SCANS => {
            plan_detach_barrier(round, empty_since)
        }
        _ => {
            let configurations = plural::count(scan.entities.len(), "plugin configuration");
            let message = format!("{applier} is deleting {configurations}");
            round.wait_for(&applier, Code::IN_PROGRESS, message)
        }
    }
}

/// Finds the nodes besides the applier whose declarative configuration still has the plugin. Only
/// *staying* nodes count: those that are neither leaving, nor ephemeral and silent.
fn find_other_declaring_nodes<'a>(round: &PlanningRound<'a>, applier: &NodeId) -> Vec<&'a NodeId> {
    let plugin = round.operation.plugin.as_str();
    round
        .state
        .staying_nodes_of(&round.operation.group)
        // Only a Kong without a database has a declarative configuration.
        .filter(|(node, record)| record.facts.datastore.is_empty() && *node != applier)
        .map(|(node, _)| node)
        .filter(|node| {
            let kong = round.current_report(node).map(|report| &report.status.kong);
            kong.is_some_and(|kong| {
                kong.config_home().is_declarative() && kong.in_use.contains(plugin)
            })
        })
        .collect()
}

fn describe_declaration(round: &PlanningRound<'_>, node: &NodeId) -> String {
    let plugin = round.operation.plugin.as_str();
    let usual_advice = if round.state.has_configs_in_files(&round.operation.group) {
        "kctl deletes its own entries there, and waits for you to remove any other"
    } else {
        "remove it there; kctl then continues"
    };
    let advice = round
        .current_report(node)
        .and_then(|report| report.status.kong.posted.as_ref()?.advice.get(plugin))
        .map_or(usual_advice, String::as_str);
    format!("the declarative configuration of {node} still has {plugin}: {advice}")
}

/// Finds the scanned entities that the log lacks, as a map from id to "scope target".
fn find_unrecorded_entities(
    operation: &Operation,
    scan: &EntityReport,
) -> BTreeMap<String, String> {
    scan.entities
        .iter()
        .filter(|entity| !operation.entities.contains_key(&entity.id))
        .map(|entity| {
            let place = format!("{} {}", entity.scope, entity.target);
            (entity.id.clone(), place.trim().to_owned())
        })
        .collect()
}

/// Records entities once the applier has saved them. It deletes only recorded ones, so a rollback
/// always has their copies.
fn plan_recording(
    round: &mut PlanningRound<'_>,
    applier: &NodeId,
    scan: &EntityReport,
    unrecorded: BTreeMap<String, String>,
) -> Option<Command> {
    let operation = round.operation;
    if operation.rerecorded >= MAX_RERECORDED {
        return round.wait(waiting_on_recreated_entities(round, unrecorded.len()));
    }
    let Some(saved) = scan.saved else {
        let found = plural::count(unrecorded.len(), "plugin configuration");
        let message = format!("{applier} is saving {found} before it deletes any");
        return round.wait_for(applier, Code::IN_PROGRESS, message);
    };
    Some(Command::RecordEntities {
        operation: operation.id.clone(),
        step: operation.cursor,
        entities: unrecorded,
        saved: Some(saved),
    })
}

/// Passes the detach barrier, or pauses before it. Scans have found no entity since `empty_since`.
fn plan_detach_barrier(round: &mut PlanningRound<'_>, empty_since: Timestamp) -> Option<Command> {
    let operation = round.operation;

    let propagation_ms = deletion_delay_ms(round);
    if round.now.since(empty_since) < propagation_ms {
        let message = format!(
            "up to {} s until no worker uses the deleted configurations any more",
            propagation_ms.div_ceil(1000)
        );
        return round.wait(WaitingOn {
            node: None,
            reason: Code::PROPAGATION,
            message,
            since: empty_since,
        });
    }

    if let Some(waiting) = traffic::removal::check_watch_after_detach(round, empty_since) {
        return round.wait(waiting);
    }

    // Ask for approval last, so that the operation pauses only when detaching is complete.
    if let Some(cause) = operation.required_approval(operation.cursor) {
        // Usually the next step reloads Kong, which drops the deleted configurations at once.
        // Before a pause, wait until the running workers have dropped them.
        if !operation.entities.is_empty()
            && let Some(waiting) = propagation::check_group_propagation(round, empty_since)
        {
            return round.wait(waiting);
        }
        let failed_node = None;
        return Some(round.pause_command(cause, failed_node));
    }
    // Entries of declarative files are not recorded, so their number is unknown here.
    let deleted = match operation.entities.len() {
        0 if round.state.has_configs_in_files(&operation.group) => {
            "taken out of the declarative files".to_owned()
        }
        count => format!("{count} deleted"),
    };
    let summary = format!("{deleted}, 0 references left (checked twice)");
    Some(end_step_command(round, summary))
}

/// The command that ends the detach step.
fn end_step_command(round: &PlanningRound<'_>, summary: String) -> Command {
    let traffic_summary = None;
    let required_scan = None;
    round.advance_command(summary, traffic_summary, required_scan)
}

/// For how long the slowest node of the group may still use the deleted entities, because its
/// workers only poll the database. Zero if the removal has deleted none.
fn deletion_delay_ms(round: &PlanningRound<'_>) -> u64 {
    if round.operation.entities.is_empty() {
        return 0;
    }
    round
        .state
        .nodes_of(&round.operation.group)
        .map(|(_, record)| record.facts.propagation_ms)
        .max()
        .unwrap_or(0)
}

/// Returns the wait for a scan that began after the last node dropped the plugin, and found no
/// entity. The applier got a new grant at that moment, so any scan under its current grant is late
/// enough.
pub(crate) fn check_final_scan(round: &PlanningRound<'_>, since: Timestamp) -> Option<WaitingOn> {
    let scan = applier_report(round).map(|(scan, _)| scan);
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
    let node = round
        .operation
        .applier
        .as_ref()
        .map(|applier| applier.node.clone());
    Some(WaitingOn {
        node,
        reason,
        message,
        since,
    })
}

/// Whether the group has only data planes, which have no entities of their own.
///
/// Their Kong control plane had lost the plugin before this removal could begin. Either it is in
/// another group, or a person has confirmed this with `--configs-gone`.
fn has_only_data_planes(round: &PlanningRound<'_>) -> bool {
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

/// The applier's scan under its current grant, and the whole report that contains it.
///
/// The operation id is compared too, because the node may work for two operations that have the
/// same grant.
pub(crate) fn applier_report<'a>(
    round: &PlanningRound<'a>,
) -> Option<(&'a EntityReport, &'a AgentReport)> {
    let applier = round.operation.applier.as_ref()?;
    let report = round.current_report(&applier.node)?;
    let scan = report.status.task.as_ref()?;
    let is_current = scan.grant == applier.grant && scan.operation == round.operation.id;
    let has_result = scan.scans > 0 || scan.waiting.is_some();
    (is_current && has_result).then_some((scan, report))
}

/// Whether the node belongs to the cluster and can work on Kong's Admin API now.
fn is_reachable(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    round.state.nodes.contains_key(node) && round.fleet.can_use_admin_api(node, round.now)
}

/// Whether the node can do the operation's entity work. Entities can be re-created only on a node
/// that has the plugin enabled.
fn can_be_applier(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    if !is_reachable(round, node) {
        return false;
    }
    if round.operation.entity_work() != Some(EntityWork::Attach) {
        return true;
    }
    round
        .current_report(node)
        .and_then(|report| report.status.plugins.get(&round.operation.plugin))
        .is_some_and(|plugin| plugin.stage == Stage::Enabled)
}

/// Assigns an applier if the operation has none that can work.
fn plan_applier(round: &mut PlanningRound<'_>, appliers: &mut BTreeSet<NodeId>) -> Option<Command> {
    let operation = round.operation;

    // An unreachable applier may still be writing, so its lease has to expire first. A reachable
    // one is replaced only if it lacks the plugin during a rollback. It then cannot have re-created
    // entities, and the attach step waits until it knows that it was replaced.
    let current = operation.applier.as_ref().map(|applier| CurrentApplier {
        node: &applier.node,
        may_be_writing: !is_reachable(round, &applier.node),
    });
    let candidates = round.state.nodes_of(&operation.group);
    let successors = match applier::choose(round.fleet, round.now, current, candidates, |node| {
        can_be_applier(round, node)
    }) {
        Choice::Keep => return None,
        Choice::AwaitLease(node) => {
            let message =
                format!("{node} may still work on plugin configurations until its lease expires");
            return round.wait_for(node, unreachable_code(round, node), message);
        }
        Choice::Among(successors) => successors,
    };

    // Without a successor, an applier that only lacks the plugin keeps the task.
    if successors.is_empty() && current.is_some_and(|applier| !applier.may_be_writing) {
        return None;
    }
    // The first applier begins the removal, which a hold or a closed maintenance window forbids.
    // Later changes of the applier are always allowed.
    if operation.is_untouched()
        && let Some(waiting) = limits::check_group_open(round, StepKind::Detach)
    {
        return round.wait(waiting);
    }

    // A node works on one task at a time, so a node without a task is preferred.
    let idle_node = successors.iter().find(|node| !appliers.contains(**node));
    let Some(&node) = idle_node.or(successors.first()) else {
        return wait_for_admin_api(round);
    };
    appliers.insert(node.clone());
    Some(Command::AssignApplier {
        operation: operation.id.clone(),
        node: node.clone(),
        replaces: operation.applier.as_ref().map(|applier| applier.grant),
    })
}

/// Reports why no node can be the applier.
fn wait_for_admin_api(round: &mut PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    let nodes: Vec<_> = round
        .state
        .nodes_of(&operation.group)
        .filter(|(_, record)| record.facts.has_admin_api)
        .collect();
    if nodes.is_empty() {
        let message = format!("no node of group {} has an Admin API", operation.group);
        let since = operation.last_progress_at();
        round.waiting.push(WaitingOn {
            node: None,
            reason: Code::NO_ADMIN_API,
            message,
            since,
        });
    }
    for (node, _) in nodes {
        let message = format!(
            "no node of group {} with a running Admin API can be reached",
            operation.group
        );
        round.wait_for(node, unreachable_code(round, node), message);
    }
    None
}

fn unreachable_code(round: &PlanningRound<'_>, node: &NodeId) -> Code {
    if round.fleet.liveness(node, round.now) == Liveness::Live {
        Code::KONG_DOWN
    } else {
        Code::AGENT_UNREACHABLE
    }
}

fn waiting_on_recreated_entities(round: &PlanningRound<'_>, count: usize) -> WaitingOn {
    let message = format!(
        "{} of {} {} created again and again; stop the tool or person that creates them, \
         then delete them",
        plural::count(count, "configuration"),
        round.operation.plugin,
        plural::verb(count, "were")
    );
    WaitingOn {
        node: None,
        reason: Code::ENTITY_RECREATED,
        message,
        since: round.step_started_at(),
    }
}

/// Records a wait for a data plane that still runs an older configuration.
pub(super) fn wait_for_plane(
    round: &mut PlanningRound<'_>,
    late: LaggingPlane<'_>,
) -> Option<Command> {
    let node = late.node.cloned();
    let since = round.step_started_at();
    round.wait(WaitingOn {
        node,
        reason: data_planes::BEHIND,
        message: late.message,
        since,
    })
}
