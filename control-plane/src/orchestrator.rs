//! The leader's loop that drives all changes.
//!
//! Each round calls the pure [`kctl_rollout::plan`] with the replicated state and the agents'
//! reports, proposes the resulting commands, makes the requests of due steps, and publishes why
//! operations wait. Any leader can take over: every input of a plan is in the replicated state or
//! reported again by the agents.
//!
//! The loop backs off if the state machine rejects all commands of several rounds in a row.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use kctl_inventory::Inventory;
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::time::Timestamp;
use kctl_raft::{Consensus, ProposeError};
use kctl_rollout::RolloutPlan;
use kctl_rollout::changes::DueStep;
use kctl_rollout::waiting::WaitingReport;
use kctl_state::state::command::{Command, Event, Rejection};
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::JoinMap;

use crate::api::changes::steps::StepRunner;
use crate::api::{LocalMember, internal_error};
use crate::status_publisher::publish_if_changed;

/// Longest wait between rounds. No event wakes the loop when a deadline passes or an agent goes
/// silent.
const TICK: Duration = Duration::from_millis(500);
/// How often the reports of nodes that have left are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
/// Longest pause after a round. The pause is as long as the round took, so small fleets see no
/// delay.
const MAX_ROUND_PAUSE: Duration = Duration::from_millis(50);
const REJECTED_ROUNDS_BEFORE_BACKOFF: u32 = 2;
/// The backoff doubles with each further rejected round.
const FIRST_BACKOFF: Duration = Duration::from_millis(20);
/// The longest backoff. It is short, because it delays all operations.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The pause after a quorum has failed to confirm a new leader.
const CONFIRMATION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs until it is dropped; idle while this member does not lead.
pub(crate) async fn run(runner: Arc<StepRunner>, wait_reasons: watch::Sender<Arc<WaitingReport>>) {
    let LocalMember {
        consensus,
        inventory,
        ..
    } = &*runner.member;
    let mut leadership = consensus.watch_leadership();
    while leadership.wait_for(|l| l.is_leader).await.is_ok() {
        // Apply everything that earlier leaders acknowledged before deciding anything.
        if consensus.ensure_linearizable().await.is_err() {
            tokio::time::sleep(CONFIRMATION_RETRY_DELAY).await;
            continue;
        }
        consensus.lead_clock();
        inventory.reset(consensus.now());
        tracing::info!(
            member = consensus.id(),
            term = consensus.term(),
            "this member is the leader"
        );
        let plan = || {
            consensus.with_state(|state| {
                let now = consensus.now();
                let clock_lead = state.plan_clock_lead(now, Timestamp::now());
                let mut plan = inventory.with_fleet(|fleet| kctl_rollout::plan(state, fleet, now));
                plan.commands.splice(..0, clock_lead);
                plan
            })
        };
        let make_requests = |step: DueStep| {
            let runner = runner.clone();
            async move { runner.make_requests(&step).await }.boxed()
        };
        tokio::select! {
            () = lead(consensus, inventory, &wait_reasons, plan, make_requests) => {}
            () = consensus.wait_until_deposed() => {
                tracing::info!("this member is no longer the leader");
            }
        }
        wait_reasons.send_replace(Arc::default());
    }
}

/// Plans and proposes in rounds. After a commit it plans again; otherwise it waits for a change.
///
/// Cancel-safe: if a proposal is dropped midway, the next leader finds it applied or not.
async fn lead(
    consensus: &Consensus,
    inventory: &Inventory,
    wait_reasons: &watch::Sender<Arc<WaitingReport>>,
    mut next_plan: impl FnMut() -> RolloutPlan,
    make_requests: impl Fn(DueStep) -> BoxFuture<'static, Result<(), Fault>>,
) {
    // Each step has a task, so that a way back never waits for an agent that another step has asked.
    let mut attempts = JoinMap::new();
    let mut applied = consensus.watch_applied();
    let mut agent_reports = inventory.watch();
    let mut pruned_at = Instant::now();
    let mut rejected_rounds: u32 = 0;
    let mut timed_waits = TimedWaits::default();
    loop {
        if pruned_at.elapsed() > PRUNE_INTERVAL {
            consensus.with_state(|state| inventory.prune(state, consensus.now()));
            pruned_at = Instant::now();
        }
        while let Some(Some(ended)) = attempts.join_next().now_or_never() {
            record_attempt(inventory, ended, consensus.now());
        }
        applied.mark_unchanged();
        agent_reports.mark_unchanged();

        let round_start = Instant::now();
        let plan = next_plan();
        timed_waits.update(&plan);
        publish_if_changed(wait_reasons, plan.report);
        for step in plan.steps {
            if !attempts.contains_key(&step) {
                attempts.spawn(step.clone(), make_requests(step));
            }
        }

        let planning_time = round_start.elapsed();
        if plan.commands.is_empty() {
            rejected_rounds = 0;
        } else {
            match commit_and_pause(consensus, plan.commands, rejected_rounds, round_start).await {
                Ok(rejected_in_a_row) => {
                    rejected_rounds = rejected_in_a_row;
                    continue;
                }
                Err(error) => tracing::warn!(%error, "cannot commit the proposal; retrying"),
            }
        }

        // Nothing was committed, so wait until the inputs of the plan may have changed.
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            changed = agent_reports.changed() => if changed.is_err() { return },
            Some(ended) = attempts.join_next() => record_attempt(inventory, ended, consensus.now()),
            () = tokio::time::sleep(TICK) => {}
        }
        // Every report wakes this loop. The pause avoids planning a large fleet anew for each of
        // its nodes.
        tokio::time::sleep(planning_time.min(MAX_ROUND_PAUSE)).await;
    }
}

fn record_attempt(
    inventory: &Inventory,
    (step, joined): (DueStep, Result<Result<(), Fault>, JoinError>),
    now: Timestamp,
) {
    let result = joined.unwrap_or_else(|error| Err(internal_error(error)));
    if let Err(fault) = &result {
        let DueStep { group, change, .. } = &step;
        tracing::warn!(%group, change, %fault, "cannot start the next step of a change");
    }
    inventory.record_attempt(step, result, now);
}

/// The waits in which no agent works, and that the timeline would therefore lack.
#[derive(Default)]
struct TimedWaits(BTreeMap<&'static str, StepSpan>);

impl TimedWaits {
    fn update(&mut self, plan: &RolloutPlan) {
        for (reason, step) in [
            (Code::PROPAGATION, "propagation"),
            (Code::WATCHING_TRAFFIC, "watch"),
            (Code::OLD_WORKERS, "old workers"),
        ] {
            let mut waits = plan.report.values().flatten().chain(&plan.revision_waits);
            if waits.any(|waiting| waiting.reason == reason) {
                self.0.entry(step).or_insert_with(|| StepSpan::begin(step));
            } else {
                self.0.remove(step);
            }
        }
    }
}

/// Commits the commands of one round, and waits until the next may begin. Returns the number of
/// rejected rounds in a row.
async fn commit_and_pause(
    consensus: &Consensus,
    commands: Vec<Command>,
    rejected_before: u32,
    round_start: Instant,
) -> Result<u32, ProposeError> {
    let has_node_results = commands.iter().any(records_node_results);
    let outcomes = consensus.propose(commands).await?;
    let rejected_in_a_row = count_rejected_rounds(rejected_before, &outcomes);
    log_outcomes(outcomes, rejected_in_a_row);

    // Waiting for the next log entry would not slow the loop down: a rejected command is one too.
    if let Some(pause) = backoff(rejected_in_a_row) {
        tokio::time::sleep(pause).await;
    }
    if has_node_results {
        // Thousands of agents may finish at the same moment. The pause lets the next round handle
        // many of their reports at once.
        tokio::time::sleep(round_start.elapsed().min(MAX_ROUND_PAUSE)).await;
    }
    Ok(rejected_in_a_row)
}

/// Whether the command records that nodes have passed or failed their step.
fn records_node_results(command: &Command) -> bool {
    matches!(command, Command::Settle { .. })
}

/// The number of rejected rounds in a row, after a round with these outcomes.
fn count_rejected_rounds(before: u32, outcomes: &[Result<Vec<Event>, Rejection>]) -> u32 {
    if outcomes.iter().any(Result::is_ok) {
        0
    } else {
        before.saturating_add(1)
    }
}

fn log_outcomes(outcomes: Vec<Result<Vec<Event>, Rejection>>, rejected_rounds: u32) {
    let is_at_longest_backoff = backoff(rejected_rounds) == Some(MAX_BACKOFF);
    for outcome in outcomes {
        match outcome {
            Ok(events) => tracing::info!(?events, "applied"),
            Err(rejection) if is_at_longest_backoff => {
                tracing::warn!(
                    %rejection,
                    rejected_rounds,
                    "the leader's commands are rejected again and again"
                );
            }
            Err(rejection) => {
                tracing::info!(
                    %rejection,
                    "command rejected: an earlier log entry changed the state"
                )
            }
        }
    }
}

/// The pause after this many rejected rounds in a row. A single one only lost a race with another
/// proposal. More mean that the planner and the state machine disagree, and would fill the log.
fn backoff(rejected_rounds: u32) -> Option<Duration> {
    if rejected_rounds < REJECTED_ROUNDS_BEFORE_BACKOFF {
        return None;
    }
    let doublings = rejected_rounds - REJECTED_ROUNDS_BEFORE_BACKOFF;
    Some(
        FIRST_BACKOFF
            .saturating_mul(2_u32.saturating_pow(doublings))
            .min(MAX_BACKOFF),
    )
}

#[cfg(test)]
mod tests {
    use kctl_net::network::{Tcp, dialer};

    use super::*;
    use kctl_raft::{ConsensusConfig, MemberAddress, Sled};

    #[test]
    fn one_lost_race_costs_no_time_and_the_pause_has_a_limit() {
        assert_eq!(backoff(0), None);
        assert_eq!(backoff(1), None);
        assert_eq!(backoff(2), Some(FIRST_BACKOFF));
        assert_eq!(backoff(3), Some(FIRST_BACKOFF * 2));
        assert_eq!(backoff(40), Some(MAX_BACKOFF));
        assert_eq!(backoff(u32::MAX), Some(MAX_BACKOFF));
    }

    #[tokio::test]
    async fn the_leader_slows_down_while_all_its_commands_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let config = ConsensusConfig::new(
            1,
            dir.path().to_owned(),
            [(1, MemberAddress::default())].into(),
        );
        let (consensus, _service) = Consensus::open(config, &Sled, dialer(Arc::new(Tcp), false))
            .await
            .unwrap();
        drop(
            consensus
                .watch_leadership()
                .wait_for(|l| l.is_leader)
                .await
                .unwrap(),
        );

        let (round_sender, mut rounds) = tokio::sync::mpsc::unbounded_channel();
        let rejected_plan = || {
            round_sender.send(Instant::now()).unwrap();
            RolloutPlan {
                // A new cluster has nothing to migrate, so `apply` rejects the command.
                commands: vec![Command::Migrate {
                    migration: Default::default(),
                }],
                ..RolloutPlan::default()
            }
        };
        let check_pauses = async {
            let mut before = rounds.recv().await.unwrap();
            for rejected_rounds in 1..=7 {
                let now = rounds.recv().await.unwrap();
                assert!(
                    now - before >= backoff(rejected_rounds).unwrap_or_default(),
                    "{rejected_rounds}"
                );
                before = now;
            }
        };
        let no_requests = |_| async { Ok(()) }.boxed();
        let inventory = Inventory::default();
        let report = watch::Sender::new(Arc::default());
        tokio::select! {
            () = lead(&consensus, &inventory, &report, rejected_plan, no_requests) => panic!("the loop ended"),
            () = check_pauses => {}
        }
    }
}
