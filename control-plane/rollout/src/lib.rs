//! Decides what the leader proposes next, and says why an operation does not move.
//!
//! [`plan`] is pure. Its inputs are the replicated state, the agents' reports and the time. It
//! keeps nothing between two calls, so a new leader needs only these three.
//!
//! A change is a list of steps, which [`changes`] starts in order. Each has operations, or a
//! revision of [`configs`].
//!
//! An operation is a list of steps, and its `cursor` is the current one. In a step, the leader
//!
//! 1. dispatches nodes: it gives each a *grant*, the log position that allows it to act,
//! 2. records each node's verdict, from the report that quotes this grant, and
//! 3. ends the step once all nodes have a verdict and its last checks (the *barrier*) pass.
//!
//! In this crate, a function named `plan_…` returns the command to propose, `check_…` returns a
//! reason to wait, and `decide_…` may return both. `None` means that the rule has no objection.
//!
//! May use: `kctl-protocol`, `kctl-state`.
#![deny(clippy::disallowed_methods)]

mod applier;
mod attach;
pub mod barrier;
mod batch;
pub mod changes;
pub mod clones;
pub mod configs;
pub(crate) mod data_planes;
mod database;
pub mod detach;
mod dispatch;
pub mod ephemeral;
pub mod failed_starts;
pub mod fleet;
mod gate;
pub mod lease;
pub mod limits;
pub mod migrations;
mod next_start;
mod node_lookup;
mod on_failure;
mod preflight;
mod proof;
mod propagation;
pub mod rehearsal;
mod rescue;
mod round;
pub mod route_watches;
pub mod runbook;
mod served;
pub mod traffic;
pub mod undo;
pub mod waiting;
pub mod waves;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::spec::{PluginStatus, Stage};
use kctl_protocol::time::Timestamp;
use kctl_state::state::command::Command;
use kctl_state::state::fence;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationStep, StepKind};

use changes::DueStep;
use fleet::Fleet;
use round::{Decision, PlanningRound};
use traffic::watch::TrafficWatch;
use waiting::{WaitingOn, WaitingReport};

pub use self::limits::NOTHING_LEFT;

/// The result of [`plan`]: the commands to propose, and the reasons to wait that users see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct RolloutPlan {
    pub commands: Vec<Command>,
    /// The steps of changes whose requests the leader has to make, unless it is doing so.
    pub steps: Vec<DueStep>,
    pub report: WaitingReport,
    /// What the watches of revisions wait for.
    pub revision_waits: Vec<WaitingOn>,
}

/// Makes one round of decisions: at most one command for each live operation.
pub fn plan(state: &ClusterState, fleet: &Fleet, now: Timestamp) -> RolloutPlan {
    // Expire lost ephemeral nodes (such as pods) first. Commands are applied in order, so their
    // last reports then cannot let a step end.
    let mut plan = RolloutPlan {
        commands: ephemeral::plan_expiry(state, fleet, now),
        ..RolloutPlan::default()
    };

    let mut busy_nodes = BusyNodes::of(state);
    for operation in state.live_operations() {
        let round = PlanningRound {
            state,
            fleet,
            now,
            operation,
        };
        let mut decision = decide(&round, &mut busy_nodes);
        plan.commands.extend(decision.command);
        database::merge_waits(&mut decision.waits);
        waiting::explain_election(&mut decision.waits, fleet, now);
        plan.report.insert(operation.id.clone(), decision.waits);
    }

    configs::extend_plan(state, fleet, now, &mut plan);
    changes::extend_plan(state, fleet, now, &mut plan);
    plan.commands
        .extend(plan_forgetting_leftovers(state, fleet));
    plan.commands
        .extend(limits::plan_forgetting_nodes(state, fleet));
    plan
}

/// Forgets the plugins that stayed on a node because their removal ended without it, once its agent
/// has removed them.
fn plan_forgetting_leftovers(state: &ClusterState, fleet: &Fleet) -> Vec<Command> {
    let mut commands = Vec::new();
    for (group, record) in &state.groups {
        for (plugin, nodes) in &record.leftovers {
            for (node, leftover_grant) in nodes {
                // If a person has made the node try again, its report quotes that later grant.
                let latest_grant = match state.nodes.get(node) {
                    Some(record) => record.latest_grant(*leftover_grant),
                    None => *leftover_grant,
                };
                if fleet
                    .answer(node, plugin, latest_grant)
                    .is_some_and(is_fully_removed)
                {
                    commands.push(Command::ForgetLeftover {
                        group: group.clone(),
                        plugin: plugin.clone(),
                        node: node.clone(),
                        // A new ephemeral node may take this name before the command is applied.
                        // The grant tells its leftover from this one.
                        answer: state.is_ephemeral(node).then_some(*leftover_grant),
                    });
                }
            }
        }
    }
    commands
}

fn is_fully_removed(plugin: &PluginStatus) -> bool {
    let has_files = !plugin.staged.is_empty();
    plugin.stage == Stage::Absent && !has_files && plugin.loaded.is_none()
}

/// Nodes that already act for an operation, or will after this round.
struct BusyNodes {
    /// Nodes that may be reloading, by group.
    reloading: BTreeMap<GroupName, BTreeSet<NodeId>>,
    /// Nodes that delete or re-create plugin configurations.
    appliers: BTreeSet<NodeId>,
}

impl BusyNodes {
    fn of(state: &ClusterState) -> Self {
        let mut reloading: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for operation in state.live_operations() {
            if let Some(step) = operation.current_step().filter(|step| step.kind.reloads()) {
                let nodes = reloading.entry(operation.group.clone()).or_default();
                nodes.extend(step.acting_nodes().cloned());
            }
        }

        let appliers = state.live_operations().filter_map(Operation::applier_node);
        Self {
            reloading,
            appliers: appliers.cloned().collect(),
        }
    }
}

/// Decides the operation's next move. The first rule that has a command wins.
fn decide(round: &PlanningRound<'_>, busy_nodes: &mut BusyNodes) -> Decision {
    let operation = round.operation;
    let Some(step) = operation.current_step() else {
        return served::decide_finish(round);
    };

    // Even in a pause: store the report of a rehearsal before anything can end its step, abort a
    // mere rehearsal if a person has put its node or group on hold, and roll back together with
    // the other operations of the batch, which were started with this one.
    let despite_pause = rehearsal::plan_storing_report(round, step)
        .or_else(|| rehearsal::plan_abort_under_hold(round, step))
        .or_else(|| batch::plan_rollback_with_sibling(round));
    if let Some(command) = despite_pause {
        return Decision::propose(command);
    }
    if let Some(pause) = &operation.interventions.pause {
        // Nodes that already act may finish; nothing else is decided.
        return Decision::wait([gate::describe_pause(round, pause)])
            .or_else(|| barrier::decide_verdicts(round, step));
    }
    if let Some(abort) = traffic::removal::plan_abort(round) {
        return Decision::propose(abort);
    }

    // One node, the applier, deletes the plugin's configurations (detach) or re-creates them
    // (attach). A removal keeps it in later steps too, because a configuration may appear again.
    detach::decide_applier_work(round, step, &mut busy_nodes.appliers).or_else(|| match step.kind {
        StepKind::Detach => detach::decide_step(round),
        StepKind::Attach => attach::decide_step(round),
        // Commit new verdicts first: the other rules read only those in the replicated state.
        _ => barrier::decide_verdicts(round, step)
            .or_else(|| decide_node_step(round, step, busy_nodes)),
    })
}

/// Decides in a step in which each node acts for itself, unlike detach and attach.
fn decide_node_step(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    busy_nodes: &mut BusyNodes,
) -> Decision {
    // Failures come before progress, so that a failing operation ends no step and dispatches no
    // more nodes.
    if let Some(stop) = on_failure::plan_stop(round, step) {
        // A paused removal is not aborted, so its watch must end first.
        return match traffic::removal::check_rest_of_deletion_watch(round) {
            Some(waiting) => Decision::wait([waiting]),
            None => Decision::propose(stop),
        };
    }
    // Next, stop if clients suffer, skip a node that holds up the way back, and act on the
    // rehearsal or choose a node for it.
    let watch = traffic::wave::build_watch(round, step);
    let command = watch
        .as_ref()
        .and_then(|watch| traffic::wave::plan_stop(round, watch, step))
        .or_else(|| rescue::plan_excuse(round, step))
        .or_else(|| rehearsal::plan_rollback(round, step))
        .or_else(|| rehearsal::plan_assignment(round, step));
    if let Some(command) = command {
        return Decision::propose(command);
    }
    if step.has_open_nodes() {
        return dispatch::decide(round, step, &mut busy_nodes.reloading);
    }
    decide_barrier(round, step, watch.as_ref())
        .unwrap_or_else(|| Decision::propose(end_step_command(round, step)))
}

/// Returns what keeps the step from ending, although all its nodes have a verdict.
fn decide_barrier(
    round: &PlanningRound<'_>,
    step: &OperationStep,
    watch: Option<&TrafficWatch<'_>>,
) -> Option<Decision> {
    let removal_waits = barrier::check_removal_barrier(round, step);
    if !removal_waits.is_empty() {
        return Some(Decision::wait(removal_waits));
    }
    if let Some(decision) = database::decide_outages(round, step) {
        return Some(decision);
    }
    // The verdicts prove too little if the nodes have gone, if two machines report under one name
    // (clones), or if the traffic is still being watched.
    let missing_evidence = ephemeral::check_nodes_remain(round)
        .or_else(|| clones::check_operation(round))
        .or_else(|| traffic::wave::check_watches(round, watch, step));
    if let Some(waiting) = missing_evidence {
        return Some(Decision::wait([waiting]));
    }
    // Wait or pause if neither requests nor probes could be checked on any node of the wave.
    traffic::wave::decide_unseen(round, step)
        .or_else(|| rehearsal::decide_missing_report(round, step))
        // The gate may ask a person to approve the wave, so the automatic checks come first.
        .or_else(|| gate::decide(round, step))
        // Wait for the rest of the batch last, so that the health checks go on meanwhile.
        .or_else(|| batch::check_siblings_ready(round).map(|waiting| Decision::wait([waiting])))
}

/// The command that moves the cursor, with the summary of the step that users see.
fn end_step_command(round: &PlanningRound<'_>, step: &OperationStep) -> Command {
    let operation = round.operation;
    let summary = barrier::summarize(round, step);
    let traffic_summary = traffic::summary::describe_step(round, step);
    // Some steps of a removal end only after a scan of Kong's configurations. The command names
    // that scan's grant, so that members reject the command if the scan is out of date. If no scan
    // is needed, it names the zero grant, because `None` would turn that check off.
    let scan_grant = fence::required_scan(round.state, operation, operation.cursor);
    round.advance_command(
        summary,
        traffic_summary,
        Some(scan_grant.unwrap_or_default()),
    )
}
