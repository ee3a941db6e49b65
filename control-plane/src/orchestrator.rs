//! The leader's loop: wake, plan, propose. It keeps no memory: everything it needs is in the replicated state or
//! reported again by the agents.

use std::sync::Arc;
use std::time::Duration;

use kctl_shared::time::Timestamp;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::inventory::Inventory;
use crate::raft::Consensus;
use crate::rollout::{self, WaitingReport};
use crate::state::command::Command;

/// Deadlines and liveness change without an event that wakes the loop.
const TICK: Duration = Duration::from_millis(500);
/// How often the reports of nodes that have left are dropped.
const PRUNE: Duration = Duration::from_secs(10);
/// Longest pause after a round. The pause is as long as the round took, so small fleets see no delay.
const GATHER: Duration = Duration::from_millis(50);

/// Runs until `shutdown`; idle while this member does not lead.
pub async fn run(
    consensus: Consensus,
    inventory: Arc<Inventory>,
    report: watch::Sender<Arc<WaitingReport>>,
    shutdown: CancellationToken,
) {
    let mut leadership = consensus.watch_leadership();
    loop {
        // Cancel-safe: both arms only wait for a value or a token.
        tokio::select! {
            () = shutdown.cancelled() => return,
            led = leadership.wait_for(|l| l.is_leader) => if led.is_err() { return },
        }
        // Apply everything that earlier leaders acknowledged before deciding anything.
        if consensus.linearizable().await.is_err() {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(Duration::from_millis(100)) => continue,
            }
        }
        inventory.reset(Timestamp::now());
        tracing::info!(member = consensus.id(), term = consensus.term(), "this member is the leader");
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = lead(&consensus, &inventory, &report) => {}
            () = consensus.deposed() => tracing::info!("this member is no longer the leader"),
        }
        report.send_replace(Arc::default());
    }
}

/// Cancel-safe: if a proposal is dropped midway, the next leader finds it applied or not.
async fn lead(consensus: &Consensus, inventory: &Inventory, report: &watch::Sender<Arc<WaitingReport>>) {
    let mut applied = consensus.watch_applied();
    let mut heard = inventory.watch();
    let mut pruned = Instant::now();
    loop {
        if pruned.elapsed() > PRUNE {
            consensus.with_state(|s| inventory.prune(s, Timestamp::now()));
            pruned = Instant::now();
        }
        applied.mark_unchanged();
        heard.mark_unchanged();

        let begun = Instant::now();
        let plan = consensus.with_state(|s| inventory.with(|f| rollout::plan(s, f, Timestamp::now())));
        report.send_if_modified(|old| {
            let changed = **old != plan.report;
            if changed {
                *old = Arc::new(plan.report);
            }
            changed
        });

        let thought = begun.elapsed();
        let answers = plan.commands.iter().any(|c| matches!(c, Command::Settle { .. }));
        if !plan.commands.is_empty() {
            match consensus.propose(plan.commands).await {
                Ok(outcomes) => {
                    for outcome in outcomes {
                        match outcome {
                            Ok(events) => tracing::info!(?events, "applied"),
                            Err(rejection) => {
                                tracing::info!(%rejection, "command rejected: an earlier log entry changed the state")
                            }
                        }
                    }
                    if answers {
                        // Thousands of agents may answer at the same moment. The pause lets one round handle many
                        // answers.
                        tokio::time::sleep(begun.elapsed().min(GATHER)).await;
                    }
                    continue;
                }
                Err(error) => tracing::warn!(%error, "cannot commit the proposal; retrying"),
            }
        }

        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            changed = heard.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(TICK) => {}
        }
        // Every report wakes this loop. The pause avoids planning a large fleet anew for each of its nodes.
        tokio::time::sleep(thought.min(GATHER)).await;
    }
}
