//! Decides when a step is over for a node, and when it is over for all.
//!
//! Only a proof that answers the node's current grant counts. Everything else becomes a reason to wait that users see.

use kctl_shared::codes::Code;
use kctl_shared::level::Level;
use kctl_shared::method::Method;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::NodeId;
use kctl_shared::plural;
use kctl_shared::spec::{Failure, Grant, KongState, PluginStatus, ReleaseRef, Stage};
use kctl_shared::time::Timestamp;

use super::fleet::{GRACE_MS, Liveness};
use super::node_lookup::JoinedNode;
use super::{PlanningRound, WaitingOn, clones, database, limits, next_start, rescue};
use crate::state::fence;
use crate::state::model::Target;
use crate::state::operation::{
    NodeStep, Operation, OperationKind, RETRY_MS, Step, StepKind, Verdict,
};

pub(crate) enum Judgement {
    Over(Verdict),
    Open(WaitingOn),
}

pub(crate) fn judge(
    round: &PlanningRound<'_>,
    step: &Step,
    proof: &RequiredProof,
    place: &JoinedNode<'_>,
    grant: Grant,
) -> Judgement {
    let dispatched = place.entry.dispatched_at.unwrap_or(round.now);
    let cloned = clones::waiting(round, place.node);
    let answer = place
        .answer(&round.operation.plugin, grant)
        .filter(|_| cloned.is_none());
    // A drained node is not verified, whatever it runs.
    let drained = step.kind.reloads() && place.report.is_some_and(|r| r.status.drained);
    // A container that is starting or ending is no failure of the release. If it has gone, another one takes its place.
    let is_ephemeral = place
        .record
        .is_some_and(|record| record.ephemeral.is_some());
    let is_down = place
        .report
        .is_none_or(|r| r.status.kong.state != KongState::Running);
    let may_be_going = is_ephemeral && is_down && step.kind.reloads();

    // Until the agent has rolled back an unproven reload, it reports the former release, but Kong may run the new one.
    let mut conditions = place
        .report
        .iter()
        .flat_map(|report| &report.status.conditions);
    let is_restoring = step.kind == StepKind::Restore
        && !is_down
        && conditions.any(|condition| condition.code == Code::PUT_BACK_DUE);

    // The node's answer comes first, so that a proof counts even if the node is held or overdue by now.
    if let Some(answer) = answer.filter(|a| !is_restoring && (!drained || a.failure.is_some())) {
        if proof.is_given(place.node, answer) || Mutant::AppliedCountsAsVerified.is_planted() {
            return Judgement::Over(Verdict::Verified);
        }
        if let (Some(failure), false) =
            (&answer.failure, step.kind.waits_for_ever() || may_be_going)
        {
            return Judgement::Over(Verdict::Failed(failure.clone()));
        }
    }

    let awaits_start = !is_ephemeral
        && answer.is_some_and(|answer| next_start::is_deferred(round, step, answer, dispatched));
    // Older members would not remember what such a node has left over.
    if round.state.feature_level >= Level::THREE
        && (awaits_start || rescue::leaves_files(round, step, place.node, answer, dispatched))
    {
        return Judgement::Over(Verdict::Excused);
    }

    // A held node returns before the deadline is checked, so it cannot time out.
    if let Some(held) = limits::held(place.node, place.record, &round.operation.id) {
        return Judgement::Open(held);
    }

    // A new leader fails no node until the agents have had time to report to it.
    let waiting = cloned.unwrap_or_else(|| reason(round, place, answer, dispatched));
    let overdue = round.now.since(dispatched) > round.operation.policy.node_deadline_ms;
    let informed = round.now.since(round.fleet.leader_since) > GRACE_MS;
    let will_be_excused = is_ephemeral && waiting.reason == Code::AGENT_UNREACHABLE;
    if overdue && informed && !step.kind.waits_for_ever() && !will_be_excused {
        if waiting.reason == Code::DATABASE_UNREACHABLE {
            return Judgement::Over(Verdict::Failed(database::overdue(
                &waiting,
                round.operation.policy.node_deadline_ms,
            )));
        }
        let message = format!(
            "not finished within {} s; {}",
            round.operation.policy.node_deadline_ms / 1000,
            waiting.message
        );
        return Judgement::Over(Verdict::Failed(Failure::new(Code::NODE_DEADLINE, message)));
    }
    Judgement::Open(waiting)
}

/// What a node has to prove in a step. It is the same for all nodes of the step, so it is made once.
pub(crate) struct RequiredProof<'a> {
    kind: StepKind,
    release: Option<ReleaseRef>,
    /// The release that nodes had before the operation, and which nodes had it.
    before: Option<(ReleaseRef, &'a Target)>,
}

impl<'a> RequiredProof<'a> {
    pub fn of(round: &PlanningRound<'a>, step: &Step) -> Self {
        let state = round.state;
        let operation = round.operation;
        let release = state.release_ref(operation.subject());
        let before = state
            .plugin(&operation.group, &operation.plugin)
            .and_then(|plugin| Some((state.release_ref(operation.before()?)?, &plugin.target)));
        Self {
            kind: step.kind,
            release,
            before,
        }
    }

    pub fn is_given(&self, node: &NodeId, answer: &PluginStatus) -> bool {
        let loaded = |wanted: Option<&ReleaseRef>| match wanted {
            Some(wanted) => {
                answer.stage == Stage::Enabled
                    && answer.loaded.as_ref().is_some_and(|l| l.is(wanted))
            }
            None => answer.stage < Stage::Enabled && answer.loaded.is_none(),
        };
        // Files that other people put there under this name do not come from the operation.
        let theirs = || {
            answer
                .failure
                .as_ref()
                .is_some_and(|f| f.code == Code::PLUGIN_NOT_OURS)
        };
        let before = || {
            self.before
                .as_ref()
                .filter(|(_, target)| target.includes(node))
                .map(|(r, _)| r)
        };
        let has = |wanted: &ReleaseRef| answer.staged.iter().any(|s| s.is(wanted));
        let release = self.release.as_ref();

        match self.kind {
            StepKind::Stage => release.is_some_and(has),
            StepKind::Preflight => {
                release.is_some_and(|r| answer.preflighted.as_ref().is_some_and(|p| p.is(r)))
            }
            StepKind::Enable => release.is_some() && loaded(release),
            StepKind::Disable => loaded(None),
            // A node that joined with its own plugin of that name keeps it; the plugin is reported as found there.
            StepKind::Purge => {
                answer.staged.is_empty() && (answer.stage == Stage::Absent || theirs())
            }
            StepKind::Restore => loaded(before()) || (before().is_none() && theirs()),
            StepKind::Unstage => match before() {
                Some(before) => has(before) && answer.staged.len() == 1,
                None => answer.staged.is_empty() && (answer.stage == Stage::Absent || theirs()),
            },
            StepKind::Detach | StepKind::Attach => false,
        }
    }
}

fn reason(
    round: &PlanningRound<'_>,
    place: &JoinedNode<'_>,
    answer: Option<&PluginStatus>,
    since: Timestamp,
) -> WaitingOn {
    let node = place.node;
    let waiting = |reason: Code, message: String, since| WaitingOn {
        node: Some(node.clone()),
        reason,
        message,
        since,
    };

    // Liveness comes first: the last report of an unreachable agent may be out of date.
    if round.fleet.liveness_of(place.report, round.now) != Liveness::Live {
        let seen = round.fleet.seen_of(place.report);
        let message = format!(
            "the agent of {node} has not been heard for {} s",
            round.now.since(seen) / 1000
        );
        return waiting(Code::AGENT_UNREACHABLE, message, seen);
    }

    let status = place.report.map(|r| &r.status);
    let kong = status.map(|s| s.kong.state).unwrap_or_default();
    // Files need no database, but an agent is slow while its Kong hangs.
    let needs_database = round
        .operation
        .current()
        .is_some_and(|step| step.kind.reloads() || step.kind == StepKind::Preflight);
    let is_late = round.now.since(since) > round.operation.policy.node_deadline_ms.min(GRACE_MS);
    if (needs_database || is_late)
        && let Some(outage) = status.and_then(|s| s.database_outage())
    {
        return waiting(outage.code.clone(), outage.message.clone(), since);
    }
    let hook = status.and_then(|s| {
        s.conditions
            .iter()
            .find(|c| matches!(c.code, Code::DRAIN_FAILED | Code::UNDRAIN_FAILED))
    });
    if let Some(failure) = hook {
        return waiting(failure.code.clone(), failure.message.clone(), since);
    }

    // An install works without a running Kong, so that is the reason only if it takes long.
    let needs_kong =
        round.operation.kind == OperationKind::Remove || round.now.since(since) > GRACE_MS;
    match answer {
        Some(PluginStatus {
            waiting: Some(w), ..
        }) if w.code == Code::AWAITS_START => waiting(Code::KONG_DOWN, w.message.clone(), since),
        Some(PluginStatus {
            waiting: Some(w), ..
        }) => waiting(w.code.clone(), w.message.clone(), since),
        _ if kong == KongState::Down && needs_kong => waiting(
            Code::KONG_DOWN,
            format!("Kong is not running on {node}"),
            since,
        ),
        _ if kong == KongState::Stopped => waiting(
            Code::KONG_STOPPED,
            format!("Kong's master process on {node} is stopped"),
            since,
        ),
        Some(PluginStatus {
            failure: Some(f), ..
        }) => waiting(f.code.clone(), f.message.clone(), since),
        Some(answer) => waiting(
            Code::IN_PROGRESS,
            format!("{node} {}", answer.word.predicate()),
            since,
        ),
        None => waiting(
            Code::IN_PROGRESS,
            format!("{node} has not started on it yet"),
            since,
        ),
    }
}

/// Nodes that failed in a step that must succeed, and that should try again now.
pub(crate) fn dispatch_again(round: &PlanningRound<'_>, step: &Step) -> Vec<NodeId> {
    if !step.kind.waits_for_ever() {
        return Vec::new();
    }
    let gave_up = |node: &NodeId, entry: &NodeStep| {
        let Some(grant) = entry.grant else {
            return false;
        };
        let rested = entry
            .dispatched_at
            .is_some_and(|at| round.now.since(at) > RETRY_MS);
        rested
            && round
                .answer(node, grant)
                .is_some_and(|a| a.failure.is_some())
    };
    step.open_nodes()
        .filter(|(n, e)| gave_up(n, e))
        .map(|(n, _)| n.clone())
        .collect()
}

/// What the barrier waits for besides the nodes' verdicts. Before files are deleted, all workers that may need them
/// must have exited, and a scan made after the last node dropped the plugin must have found no entity.
pub(crate) fn before_passing(round: &PlanningRound<'_>, step: &Step) -> Option<Vec<WaitingOn>> {
    if step.kind != StepKind::Disable {
        return None;
    }

    let operation = round.operation;
    let next = operation.steps.get(operation.cursor + 1)?;
    let settled = step
        .nodes
        .values()
        .filter_map(|n| n.finished_at)
        .max()
        .unwrap_or_default();
    fence::grant(round.state, operation, operation.cursor)?;
    if let Some(waiting) =
        super::detach::fence(round, settled).filter(|_| !Mutant::SkipFinalScan.is_planted())
    {
        return Some(vec![waiting]);
    }

    if next.kind != StepKind::Purge {
        return None;
    }
    let lingering = |node: &NodeId| {
        let status = round
            .heard(node)
            .and_then(|r| r.status.plugins.get(&operation.plugin));
        match status.map(|p| p.old_workers) {
            Some(0) => None,
            Some(_) if Mutant::OldWorkersIgnored.is_planted() => None,
            Some(n) => {
                let workers = plural::count(n, "old worker");
                let run = plural::verb(n, "run");
                Some(format!("{workers} of Kong still {run} on {node}"))
            }
            None => Some(format!("{node} has not reported its old workers yet")),
        }
    };
    let waiting: Vec<_> = operation
        .touched(&[StepKind::Disable])
        .iter()
        .filter(|node| !operation.interventions.excused.contains_key(*node))
        // A node that has gone cannot be asked any more.
        .filter(|node| round.state.nodes.contains_key(*node) && !operation.has_departed(node))
        .filter_map(|node| {
            let message = lingering(node)?;
            let is_live = round.fleet.liveness(node, round.now) == Liveness::Live;
            let reason = if is_live {
                Code::OLD_WORKERS
            } else {
                Code::AGENT_UNREACHABLE
            };
            Some(WaitingOn {
                node: Some(node.clone()),
                reason,
                message,
                since: settled,
            })
        })
        .collect();
    (!waiting.is_empty()).then_some(waiting)
}

pub(crate) fn summary(operation: &Operation, step: &Step) -> String {
    let all = step.nodes.len();
    let verified = step.verified_nodes().count();
    let [have, run, are] = ["have", "run", "are"].map(|verb| plural::verb(all, verb));
    let what = match step.kind {
        StepKind::Stage => format!("{have} the files"),
        StepKind::Preflight => "loaded it in a scratch Kong".to_owned(),
        StepKind::Enable => format!("{run} it"),
        StepKind::Disable => format!("no longer {run} it"),
        StepKind::Purge if matches!(operation.method, Method::Path { .. }) => {
            format!("{have} forgotten it; its files are not kctl's and were left in place")
        }
        StepKind::Purge | StepKind::Unstage => format!("{have} no files left"),
        StepKind::Restore => format!("{are} as before"),
        StepKind::Detach | StepKind::Attach => String::new(),
    };
    format!("{verified}/{} {what}", plural::count(all, "node"))
}
