//! Watches a removal. Other plugins may need what the removed one did, so it is aborted if they throw or workers crash.
//!
//! More 4xx or 5xx and another time are what a removal is often for. Its summary only reports them.

use kctl_shared::codes::Code;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::spec::Failure;
use kctl_shared::time::Timestamp;
use kctl_shared::traffic::{WATCH_MS, WATCH_REQUESTS};

use super::verdict::{Certainty, Finding, Harm};
use super::witness::Witness;
use super::{LATER_WAVE_MS, is_judged_elsewhere};
use crate::rollout::{PlanningRound, WaitingOn, runbook};
use crate::state::batch;
use crate::state::command::Command;
use crate::state::operation::{OperationKind, Phase, Step, StepKind, TrafficCheck};

/// When the removal began to take something away, while it is watched and can still be aborted.
pub(super) fn began(round: &PlanningRound<'_>) -> Option<Timestamp> {
    let operation = round.operation;
    let is_watched = operation.kind == OperationKind::Remove
        && operation.policy.traffic == TrafficCheck::Enforce
        && operation.phase == Phase::Progressing
        && !operation.is_past_return();
    let takes = |step: &&Step| step.kind == StepKind::Disable || !operation.entities.is_empty();
    operation
        .steps
        .iter()
        .filter(takes)
        .find_map(|step| step.started_at)
        .filter(|_| is_watched)
}

/// What is or may be worse on each node since `began`.
pub(super) fn findings<'a>(
    round: &PlanningRound<'a>,
    began: Timestamp,
) -> Vec<(Witness<'a>, Vec<Finding>)> {
    let state = round.state;
    let group = &round.operation.group;
    let judged = |witness: Witness<'a>| {
        (
            witness,
            witness.findings(state, began, &[], |error| {
                !is_judged_elsewhere(state, group, error)
            }),
        )
    };
    Witness::serving(state, round.fleet, group)
        .into_iter()
        .map(judged)
        .collect()
}

/// The command that aborts the removal, if it does harm.
pub(in crate::rollout) fn stop(round: &PlanningRound<'_>) -> Option<Command> {
    let operation = round.operation;
    let began = began(round).filter(|_| !Mutant::HarmfulRemovalGoesOn.is_planted())?;
    let aborts = |f: &Finding| {
        f.certainty == Certainty::Clear && matches!(f.harm, Harm::Crashes | Harm::Throws)
    };
    let (node, finding) = findings(round, began)
        .into_iter()
        .find_map(|(w, all)| Some((w.node, all.into_iter().find(aborts)?)))?;

    let message = format!("{node}: without {}, {}", operation.plugin, finding.figures);
    let steps = runbook::compensation(round.state, operation);
    let error = Failure::new(finding.harm.code(), message);
    (!steps.is_empty() && batch::past_return(round.state, operation).is_none())
        .then(|| round.reroute(Phase::RollingBack, Some(error), steps))
}

/// Why detaching waits: a node with traffic has not served enough requests without the configurations, which Kong has not had
/// since `deleted`.
pub(in crate::rollout) fn after_detach(
    round: &PlanningRound<'_>,
    deleted: Timestamp,
) -> Option<WaitingOn> {
    let began = began(round).filter(|_| !round.operation.entities.is_empty())?;
    let nodes = Witness::serving(round.state, round.fleet, &round.operation.group);
    let open =
        |w: &&Witness<'_>| is_open(round, w, began, deleted.plus_ms(w.traffic.config_delay_ms));
    nodes
        .iter()
        .find(open)
        .map(|witness| watching(round, witness.node, deleted))
}

/// Why a wave waits: one of its nodes has traffic, and has not served enough requests without the plugin.
pub(super) fn after_wave(round: &PlanningRound<'_>, wave: &Step) -> Option<WaitingOn> {
    began(round).filter(|_| wave.kind == StepKind::Disable)?;
    wave.verified_nodes().find_map(|(node, entry)| {
        let witness = Witness::of(round.fleet, node)?;
        let dropped = entry.finished_at?;
        is_open(round, &witness, entry.dispatched_at?, dropped)
            .then(|| watching(round, node, dropped))
    })
}

fn is_open(
    round: &PlanningRound<'_>,
    witness: &Witness<'_>,
    changed: Timestamp,
    served: Timestamp,
) -> bool {
    witness.is_busy(changed, round.now)
        && round.now < served.plus_ms(WATCH_MS)
        && witness.history.until < served.plus_ms(LATER_WAVE_MS)
        && witness.history.since(served).requests < WATCH_REQUESTS
}

fn watching(round: &PlanningRound<'_>, node: &NodeId, since: Timestamp) -> WaitingOn {
    let message = format!(
        "watching what clients get without {}",
        round.operation.plugin
    );
    WaitingOn {
        node: Some(node.clone()),
        reason: Code::WATCHING_TRAFFIC,
        message,
        since,
    }
}
