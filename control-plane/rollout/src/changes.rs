//! Moves each change from step to step, and onto its way back if one fails.
//!
//! The requests of a step need encrypted files and answers of agents. So the plan names the due
//! steps, the leader makes their requests, and the [`Fleet`] gets each [`StepAttempt`].
//!
//! A [`Mutant`] is a bug that only tests plant; in production, `is_planted` is always false.

use std::collections::BTreeSet;

use kctl_protocol::change::{ChangeKind, ChangeStepKind};
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::GroupName;
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::{self, ChangePart, PartEffect};
use kctl_state::state::changes::progress::{self, Due};
use kctl_state::state::changes::{ChangeRecord, ChangeStep};
use kctl_state::state::command::Command;
use kctl_state::state::model::{ClusterState, Group};

use crate::RolloutPlan;
use crate::fleet::Fleet;
use crate::undo::order::order_steps;

const RETRY_DELAY_MS: u64 = 500;
/// A step that cannot start for this long stops its change. An agent or a Kong restarts sooner.
const GIVE_UP_AFTER_MS: u64 = 120_000;

/// A step whose requests the leader has to make now.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DueStep {
    pub group: GroupName,
    pub change: u32,
    pub index: usize,
}

/// How the leader's last attempt to make the requests of a step has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepAttempt {
    pub result: Result<(), Fault>,
    /// Since when the attempts count against the step's deadline.
    pub failing_since: Timestamp,
    pub ended_at: Timestamp,
}

impl Fleet {
    pub fn record_attempt(&mut self, step: DueStep, result: Result<(), Fault>, now: Timestamp) {
        let former = self.attempts.get(&step).filter(|former| {
            // Upgrading the agents may take days.
            let obstacle = former.result.as_ref().err();
            obstacle.is_some_and(|fault| fault.code != Code::FORMAT_MISMATCH)
        });
        let attempt = StepAttempt {
            result,
            failing_since: former.map_or(now, |former| former.failing_since),
            ended_at: now,
        };
        self.attempts.insert(step, attempt);
    }

    /// Why the next step of the change has not started yet, and since when.
    pub fn find_obstacle(
        &self,
        group: &GroupName,
        change: &ChangeRecord,
    ) -> Option<(&Fault, Timestamp)> {
        change.next_step()?;
        let attempt = self.attempts.get(&DueStep::next_of(group, change))?;
        Some((attempt.result.as_ref().err()?, attempt.failing_since))
    }
}

impl DueStep {
    fn next_of(group: &GroupName, change: &ChangeRecord) -> Self {
        Self {
            group: group.clone(),
            change: change.number,
            index: change.started,
        }
    }

    /// The step's change, unless that has moved on or stopped.
    pub fn find_change<'a>(&self, state: &'a ClusterState) -> Option<&'a ChangeRecord> {
        let change = state.groups.get(&self.group)?.change(self.change)?;
        (change.started == self.index && change.next_step().is_some()).then_some(change)
    }
}

/// What follows for a change that does not wait.
enum Move {
    MakeRequests,
    RecordStart,
    Stop(Fault),
    TurnBack(Fault),
}

pub(crate) fn extend_plan(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    plan: &mut RolloutPlan,
) {
    for (name, group) in &state.groups {
        for change in &group.changes {
            let next_move = match progress::find_due(state, group, change) {
                None => continue,
                Some(Due::Start) => decide_start(state, fleet, now, name, change),
                Some(Due::Stop(failure)) => Some(Move::Stop(failure)),
                Some(Due::TurnBack(failure)) => Some(Move::TurnBack(failure)),
            };
            let (failure, way_back) = match next_move {
                None => continue,
                Some(Move::MakeRequests) => {
                    plan.steps.push(DueStep::next_of(name, change));
                    continue;
                }
                Some(Move::RecordStart) => (None, Vec::new()),
                Some(Move::Stop(failure)) => (Some(failure), Vec::new()),
                Some(Move::TurnBack(failure)) => {
                    (Some(failure), plan_way_back(state, group, change))
                }
            };
            plan.commands.push(Command::AdvanceChange {
                group: name.clone(),
                change: change.number,
                step: change.started,
                failure,
                way_back,
            });
        }
    }
}

/// Decides on the next step, whose turn it is. `None` waits.
fn decide_start(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    group: &GroupName,
    change: &ChangeRecord,
) -> Option<Move> {
    let step = change.next_step()?;
    // A `Return` may have several requests, so a new leader repeats them all.
    if step.has_parts() && step.kind != ChangeStepKind::Return {
        return Some(Move::RecordStart);
    }
    let Some(attempt) = fleet.attempts.get(&DueStep::next_of(group, change)) else {
        // Without the reports, admission would leave out checks such as the rehearsal.
        let mut nodes = state.staying_nodes_of(group);
        let lacks_reports = nodes.any(|(node, _)| fleet.is_reconnecting(node, now));
        return (!lacks_reports).then_some(Move::MakeRequests);
    };
    let Err(obstacle) = &attempt.result else {
        return Some(Move::RecordStart);
    };

    let goes_back = step.takes_back.is_some() || change.kind == ChangeKind::Undo;
    let has_deadline = !goes_back || Mutant::WayBackGivesUp.is_planted();
    let is_overdue = attempt.ended_at.since(attempt.failing_since) > GIVE_UP_AFTER_MS;
    if is_transient(&obstacle.code) && !(has_deadline && is_overdue) {
        (now.since(attempt.ended_at) >= RETRY_DELAY_MS).then_some(Move::MakeRequests)
    } else if change.rolls_back {
        Some(Move::TurnBack(obstacle.clone()))
    } else {
        Some(Move::Stop(obstacle.clone()))
    }
}

/// Whether the error may end without a change of the request: a race, a busy plugin, or an outage.
fn is_transient(code: &Code) -> bool {
    matches!(code.class(), Class::Unavailable | Class::Temporary)
        || matches!(
            *code,
            Code::SUPERSEDED
                | Code::CONFIG_CHANGED
                | Code::PLUGIN_BUSY
                | Code::CONFIG_PLUGIN_NOT_EVERYWHERE
                | Code::NO_NODES
                | Code::FORMAT_MISMATCH
                | Code::AGENT_UNREACHABLE
                | Code::ARTIFACT_STORE
        )
}

/// The steps that take back what the change has in effect.
fn plan_way_back(state: &ClusterState, group: &Group, change: &ChangeRecord) -> Vec<ChangeStep> {
    let mut effects = effects::list(state, group, &group.changes);
    effects.retain(|effect| {
        effect.change.number == change.number && effect.undone_by.is_none() && !effect.only_adopts()
    });
    if Mutant::EarlierStepsStay.is_planted() {
        effects.retain(|effect| effect.step + 1 == change.started);
    }
    let mut steps = Vec::new();
    for step_effects in order_steps(state, &effects, &BTreeSet::new()) {
        let takes_back = Some(step_effects[0].step);
        let inverse = invert(&step_effects).into_iter();
        let inverse = inverse.filter(|step| !step.plugins.is_empty());
        steps.extend(inverse.map(|step| ChangeStep { takes_back, ..step }));
    }
    steps
}

/// The steps that undo the `effects` of one step. The removal of new plugins comes last, because an
/// upgraded plugin may need one.
fn invert(effects: &[PartEffect<'_>]) -> Vec<ChangeStep> {
    let mut returning = BTreeSet::new();
    let mut releases = BTreeSet::new();
    let mut new = BTreeSet::new();
    for effect in effects {
        match effect.part {
            ChangePart::Configs(revision) => {
                let plugins = effects.iter().map(|effect| effect.plugin.to_owned());
                return vec![ChangeStep::of_revert(
                    Some(revision.number),
                    plugins.collect(),
                )];
            }
            ChangePart::Release(operation) => match operation.former_release() {
                Some(former) => {
                    returning.insert(effect.plugin.to_owned());
                    releases.insert(former.release);
                }
                None => drop(new.insert(effect.plugin.to_owned())),
            },
        }
    }
    let verb = "restore the former release of";
    let returns = ChangeStep {
        releases,
        ..ChangeStep::of_plugins(ChangeStepKind::Return, verb, returning)
    };
    let removals = ChangeStep::of_plugins(ChangeStepKind::Remove, "remove", new);
    vec![returns, removals]
}
