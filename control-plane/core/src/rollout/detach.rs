//! Handles Kong's plugin entities during a removal: which node works on them, which ones may be deleted, when none is
//! left, and what happens if one is created again.
//!
//! One node, the *applier*, changes entities under a lease. Removals that run together choose different appliers
//! where they can.
//!
//! Detaching ends at barrier B1, after two complete scans that find nothing. `--step` holds the operation *before* that
//! barrier, because a barrier that was passed days ago proves nothing.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::name::NodeId;
use kctl_shared::plural;
use kctl_shared::spec::{EntityReport, KongRole, Stage};
use kctl_shared::time::Timestamp;

use super::applier::{self, Choice};
use super::data_planes::{self, LaggingPlane, WaitUntil};
use super::fleet::{AgentReport, Liveness};
use super::{PlanningRound, WaitingOn, limits, runbook, traffic};
use crate::state::command::Command;
use crate::state::operation::{EntityWork, Phase, Step, StepKind};

pub use super::lease::LEASE_MS;

/// Complete scans in sequence that must find nothing.
const EMPTY_SCANS: u64 = 2;
/// How often entities may reappear before the operation stops and reports it.
const MAX_RERECORDED: u32 = 3;

/// Keeps an applier assigned, and returns the operation to the detach step if an entity appears after that barrier.
///
/// `appliers`: nodes that work on entities for any operation.
pub(crate) fn watch(
    round: &mut PlanningRound<'_>,
    step: &Step,
    appliers: &mut BTreeSet<NodeId>,
) -> Option<Command> {
    let operation = round.operation;
    let work = operation.entity_work()?;
    if copies(round) {
        return None;
    }

    if let Some(command) = keep_applier(round, appliers) {
        return Some(command);
    }

    // The detach step handles the entities that it finds. Only one that is found later restarts the removal.
    if step.kind == StepKind::Detach || work != EntityWork::Detach {
        return None;
    }
    let found = applier_report(round)?.0.entities.len();
    if found == 0 {
        return None;
    }

    let attempts = operation
        .steps
        .iter()
        .filter(|s| s.kind == StepKind::Detach)
        .count();
    if attempts > MAX_RERECORDED as usize {
        return round.wait(recreated(round, found));
    }
    Some(round.reroute(
        Phase::Progressing,
        None,
        runbook::detach_again(round.state, operation),
    ))
}

/// The detach step: records the entities that a scan found, has them deleted, and ends once scans find none.
pub(crate) fn plan(round: &mut PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;

    // A group of data planes has no entities to delete, and no Admin API for an applier.
    if copies(round) {
        let summary = if operation.policy.configs_gone {
            "not checked: a person confirmed that the control plane has no configurations of the plugin"
        } else {
            "these data planes take their configuration from another group, which no longer has the plugin"
        };
        return Some(round.advance(summary.into(), None));
    }

    // Wait for a scan under the applier's current grant. An older scan may have missed entities.
    let applier = operation.applier.as_ref()?.node.clone();
    let Some((task, scan)) = applier_report(round) else {
        let message = format!("{applier} is scanning Kong's plugin configurations");
        return round.wait_for(&applier, Code::IN_PROGRESS, message);
    };
    if let Some(w) = &task.waiting {
        let in_files = round.state.configures_files(&operation.group);
        // kctl deletes its own entries from the file, but not while the node is held.
        if w.code == Code::DECLARED_IN_FILE && in_files && round.state.is_held(&applier) {
            let message =
                format!("node {applier} is held; to continue: kctl node unhold {applier}");
            return round.wait_for(&applier, Code::NODE_HELD, message);
        }
        return round.wait_for(&applier, w.code.clone(), w.message.clone());
    }

    // The scan covers only the applier's Kong.
    // Data planes and other nodes' declarative files may still have the plugin.
    if let Some(late) = data_planes::behind(
        round.state,
        round.fleet,
        round.now,
        &task.late,
        WaitUntil::Gone,
    ) {
        return wait_for_plane(round, late);
    }
    let in_file = |node: &NodeId| {
        let kong = round.heard(node).map(|report| &report.status.kong);
        kong.is_some_and(|kong| {
            kong.home().is_declarative() && kong.in_use.contains(operation.plugin.as_str())
        })
    };
    let others = round
        .state
        .staying_in(&operation.group)
        .filter(|(node, record)| {
            record.facts.datastore.is_empty() && **node != applier && in_file(node)
        });
    let others: Vec<_> = others.map(|(node, _)| node.clone()).collect();
    if !others.is_empty() {
        for node in &others {
            let plugin = operation.plugin.as_str();
            let posted = round
                .heard(node)
                .and_then(|report| report.status.kong.posted.as_ref());
            let advice = posted.and_then(|posted| posted.advice.get(plugin));
            let advice = advice.map_or("remove it there; kctl then continues", String::as_str);
            let message =
                format!("the declarative configuration of {node} still has {plugin}: {advice}");
            round.wait_for(node, Code::DECLARED_IN_FILE, message);
        }
        return None;
    }

    // Save, then record, then delete: the applier deletes only recorded entities, and a rollback needs their copies.
    let unknown: BTreeMap<_, _> = task
        .entities
        .iter()
        .filter(|e| !operation.entities.contains_key(&e.id))
        .map(|e| {
            (
                e.id.clone(),
                format!("{} {}", e.scope, e.target).trim().to_owned(),
            )
        })
        .collect();
    if !unknown.is_empty() {
        if operation.rerecorded >= MAX_RERECORDED * 3 {
            return round.wait(recreated(round, unknown.len()));
        }
        let Some(saved) = task.saved else {
            let found = plural::count(unknown.len(), "plugin configuration");
            let message = format!("{applier} is saving {found} before it deletes any");
            return round.wait_for(&applier, Code::IN_PROGRESS, message);
        };
        return Some(Command::RecordEntities {
            operation: operation.id.clone(),
            step: operation.cursor,
            entities: unknown,
            saved: Some(saved),
        });
    }

    // All entities found are recorded. Wait until consecutive scans find none.
    let Some(empty_since) = scan
        .empty_since
        .filter(|_| task.empty_in_a_row >= EMPTY_SCANS)
    else {
        let message = format!(
            "{applier} is deleting {}",
            plural::count(task.entities.len(), "plugin configuration")
        );
        return round.wait_for(&applier, Code::IN_PROGRESS, message);
    };

    // Workers that poll the datastore may use a deleted entity for a while. If none was deleted, there is no wait.
    let bound = if operation.entities.is_empty() {
        0
    } else {
        round
            .state
            .nodes_of(&operation.group)
            .map(|(_, n)| n.facts.propagation_ms)
            .max()
            .unwrap_or(0)
    };
    if round.now.since(empty_since) < bound {
        let message = format!(
            "up to {} s until no worker uses the deleted configurations any more",
            bound.div_ceil(1000)
        );
        return round.wait(WaitingOn {
            node: None,
            reason: Code::PROPAGATION,
            message,
            since: empty_since,
        });
    }

    if let Some(waiting) = traffic::removal::after_detach(round, empty_since) {
        return round.wait(waiting);
    }

    // Ask for approval last, so that the operation pauses only when detaching is complete.
    if let Some(cause) = operation.asks_after(operation.cursor) {
        // No reload follows that would take the configurations out of effect at once.
        if !operation.entities.is_empty()
            && let Some(waiting) = super::served::after_writing(round, empty_since)
        {
            return round.wait(waiting);
        }
        return Some(round.hold(cause));
    }
    let summary = format!(
        "{} deleted, 0 references left (checked twice)",
        operation.entities.len()
    );
    Some(round.advance(summary, None))
}

/// Waits for the fence: a scan that began after the last node dropped the plugin, and found no entity. It has to answer
/// the grant that was given at that moment. `None`: there is such a scan.
pub(crate) fn fence(round: &PlanningRound<'_>, after: Timestamp) -> Option<WaitingOn> {
    match applier_report(round) {
        Some((task, _)) if task.entities.is_empty() && task.waiting.is_none() => None,
        _ if copies(round) => None,
        Some((
            EntityReport {
                waiting: Some(why), ..
            },
            _,
        )) if why.code == Code::DATABASE_UNREACHABLE => {
            let node = round.operation.applier.as_ref().map(|a| a.node.clone());
            Some(WaitingOn {
                node,
                reason: why.code.clone(),
                message: why.message.clone(),
                since: after,
            })
        }
        _ => {
            let node = round.operation.applier.as_ref().map(|a| a.node.clone());
            let message = "one more scan for plugin configurations is needed".to_owned();
            Some(WaitingOn {
                node,
                reason: Code::SCANNING,
                message,
                since: after,
            })
        }
    }
}

/// Whether the group has only data planes. They run the configuration of another group, which had lost the plugin
/// before this removal could begin, or that of a control plane for which a person has confirmed this.
fn copies(round: &PlanningRound<'_>) -> bool {
    let nodes = round.state.nodes_of(&round.operation.group);
    let mut nodes = nodes
        .filter(|(_, node)| node.silent_since().is_none())
        .peekable();
    nodes.peek().is_some()
        && nodes.all(|(id, node)| {
            let role = round.fleet.status(id).map(|status| &status.kong.role);
            let is_data_plane = role.map_or(round.operation.policy.configs_gone, |role| {
                *role == KongRole::DataPlane
            });
            !node.facts.has_admin_api && is_data_plane
        })
}

/// The applier's answer to its current grant, if it has finished a scan under it. The operation id is compared too: the
/// node may work for two operations, and one decision may have given both the same grant for a new scan.
pub(crate) fn applier_report<'a>(
    round: &PlanningRound<'a>,
) -> Option<(&'a EntityReport, &'a AgentReport)> {
    let applier = round.operation.applier.as_ref()?;
    let report = round.heard(&applier.node)?;
    let task = report.status.task.as_ref()?;
    let answers = task.grant == applier.grant && task.operation == round.operation.id;
    (answers && (task.scans > 0 || task.waiting.is_some())).then_some((task, report))
}

/// Whether the node belongs to the cluster and can work on Kong's Admin API now.
fn is_at_hand(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    round.state.nodes.contains_key(node) && round.fleet.can_apply(node, round.now)
}

/// Whether the node can do the operation's entity work. Entities can be re-created only on a node that has the plugin
/// enabled.
fn is_able(round: &PlanningRound<'_>, node: &NodeId) -> bool {
    let attaches = round.operation.entity_work() == Some(EntityWork::Attach);
    let stage = || {
        Some(
            round
                .heard(node)?
                .status
                .plugins
                .get(&round.operation.plugin)?
                .stage,
        )
    };
    is_at_hand(round, node) && (!attaches || stage() == Some(Stage::Enabled))
}

fn keep_applier(round: &mut PlanningRound<'_>, appliers: &mut BTreeSet<NodeId>) -> Option<Command> {
    let operation = round.operation;

    // A reachable applier that lacks the plugin has re-created nothing, so its lease does not matter. Before the
    // step ends, `attach` waits until it knows that it was replaced.
    let current = operation
        .applier
        .as_ref()
        .map(|applier| (&applier.node, is_at_hand(round, &applier.node)));
    let candidates = round.state.nodes_of(&operation.group);
    let able = match applier::choose(round.fleet, round.now, current, candidates, |node| {
        is_able(round, node)
    }) {
        Choice::Keep => return None,
        Choice::AwaitLease(node) => {
            let message =
                format!("{node} may still work on plugin configurations until its lease expires");
            return round.wait_for(node, lost_because(round, node), message);
        }
        Choice::Among(able) if able.is_empty() && matches!(current, Some((_, true))) => {
            return None;
        }
        Choice::Among(able) => able,
    };
    if let Some(closed) =
        limits::closed(round, StepKind::Detach).filter(|_| operation.is_untouched())
    {
        return round.wait(closed);
    }

    // A node works on one task at a time, so a node without a task is preferred.
    match able
        .iter()
        .find(|node| !appliers.contains(**node))
        .or(able.first())
        .copied()
    {
        Some(node) => {
            appliers.insert(node.clone());
            let replaces = operation.applier.as_ref().map(|a| a.grant);
            Some(Command::AssignApplier {
                operation: operation.id.clone(),
                node: node.clone(),
                replaces,
            })
        }
        None => {
            let nodes: Vec<_> = round
                .state
                .nodes_of(&operation.group)
                .filter(|(_, n)| n.facts.has_admin_api)
                .collect();
            if nodes.is_empty() {
                let message = format!("no node of group {} has an Admin API", operation.group);
                let since = operation.progressed_at();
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
                round.wait_for(node, lost_because(round, node), message);
            }
            None
        }
    }
}

fn lost_because(round: &PlanningRound<'_>, node: &NodeId) -> Code {
    if round.fleet.liveness(node, round.now) == Liveness::Live {
        Code::KONG_DOWN
    } else {
        Code::AGENT_UNREACHABLE
    }
}

fn recreated(round: &PlanningRound<'_>, count: usize) -> WaitingOn {
    let message = format!(
        "{} of {} {} created again and again; stop the tool or person that creates them, then delete them",
        plural::count(count, "configuration"),
        round.operation.plugin,
        plural::verb(count, "were")
    );
    WaitingOn {
        node: None,
        reason: Code::ENTITY_RECREATED,
        message,
        since: round.step_began(),
    }
}

pub(super) fn wait_for_plane(
    round: &mut PlanningRound<'_>,
    late: LaggingPlane<'_>,
) -> Option<Command> {
    let node = late.node.cloned();
    let since = round.step_began();
    round.wait(WaitingOn {
        node,
        reason: data_planes::BEHIND,
        message: late.message,
        since,
    })
}
