//! One round of making Kong's plugin entities match the configurations that kctl manages.
//!
//! The leader's task names a revision: one numbered state of all these configurations. With
//! `task.write`, the node has to bring that revision into Kong. Once Kong has it, any difference is
//! drift. Each [`ConfigWorker::run_round`] takes these steps:
//!
//! 1. Stop early if neither the task nor Kong's entities have changed since the last idle round.
//! 2. Fetch the revision's [`ConfigSet`] from the leader, and compare it with Kong.
//! 3. Write through the Admin API or, if Kong has no database, into its declarative file. If Kong
//!    stores other values than it got, the next round first gives them to the leader.
//! 4. Report what differs, what Kong has refused, and which data planes lag behind.

mod diff;
mod reporting;
mod unattended;
mod writing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kctl_kong_config::exchange::ConfigSet;
use kctl_kong_config::order::order;
use kctl_kong_config::sending::WriteResults;
use kctl_kong_config::writes::Writes;
use kctl_protocol::codes::Code;
use kctl_protocol::configs::{ConfigReport, ConfigTask};
use kctl_protocol::spec::{Failure, LatePlane, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::config_task::unattended::OwnWrites;
use kctl_reconcile::config_task::{FinishedTask, WriteCounts, remaining_task};
use kctl_reconcile::gateway::Configurations;
use tokio::time::Instant;

use super::exchange::LeaderExchange;
use crate::entities::lease::{Lease, ensure_lease_lasts};
use diff::RoundDiff;
use reporting::{report_differences, report_healed_drift};
use writing::Authority;

/// The most entities that are read back one by one after a write. For more, listing all entities
/// is about as quick.
const MAX_READ_BACK: usize = 10;
/// Pause before a rejected configuration is written again. The cause may be gone by then, for
/// example a plugin that was not loaded.
const REFUSAL_RETRY_PAUSE: Duration = Duration::from_mins(1);
/// After this time, a complete comparison is made even if no entity changed: a plugin can get
/// another schema.
const FULL_COMPARISON_INTERVAL: Duration = Duration::from_mins(10);

/// Runs rounds, and keeps what one round needs from the last.
pub(super) struct ConfigWorker {
    gateway: Arc<dyn Configurations>,
    /// The connection to the leader.
    exchange: Arc<dyn LeaderExchange>,
    /// The permission to write, which each acknowledged heartbeat renews.
    lease: Lease,
    /// The agent runs for a command that only reads, so it repairs no drift.
    is_passive: bool,
    /// The configurations of the revision, with the task that they were fetched for.
    cached_set: Option<(ConfigTask, ConfigSet)>,
    last_idle_round: Option<IdleRound>,
    /// The last task whose revision is completely in Kong. Any later difference is drift.
    finished_task: Option<FinishedTask>,
    /// For [`REFUSAL_RETRY_PAUSE`] after this, the configurations that Kong has refused are not
    /// written again.
    refusal_pause_began_at: Option<Instant>,
    results: WriteResults,
    write_counts: WriteCounts,
    /// By id: the revision whose write has damaged a value, and how.
    damage: BTreeMap<String, (u32, Failure)>,
    own_writes: OwnWrites,
}

/// Whether a round has tried to change any of Kong's entities.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RoundOutcome {
    Wrote,
    WroteNothing,
}

/// A round that compared, wrote nothing, and had no refusals to retry. Kong may still differ in
/// ways that the task does not permit the agent to change.
struct IdleRound {
    task: ConfigTask,
    /// The digest of all of Kong's plugin entities at that time.
    digest: u64,
    ended_at: Instant,
}

impl ConfigWorker {
    pub fn new(
        gateway: Arc<dyn Configurations>,
        exchange: Arc<dyn LeaderExchange>,
        lease: Lease,
        is_passive: bool,
    ) -> Self {
        Self {
            gateway,
            exchange,
            lease,
            is_passive,
            cached_set: None,
            last_idle_round: None,
            finished_task: None,
            refusal_pause_began_at: None,
            results: WriteResults::default(),
            write_counts: WriteCounts::default(),
            damage: BTreeMap::new(),
            own_writes: OwnWrites::default(),
        }
    }

    pub fn clear_caches(&mut self) {
        self.cached_set = None;
        self.last_idle_round = None;
        self.results = WriteResults::default();
    }

    /// Compares once and writes the differences, if the task says so. Updates `report`.
    pub async fn run_round(
        &mut self,
        task: &ConfigTask,
        spec: &NodeSpec,
        report: &mut ConfigReport,
    ) -> Result<RoundOutcome, Failure> {
        ensure_lease_lasts(&self.lease)?;
        if self.own_writes.is_outdated(task, spec) {
            let message = "the agent has taken a harmful revision back, and waits for the leader";
            return Err(Failure::new(Code::IN_PROGRESS, message));
        }
        let began_at = Timestamp::steady();

        // Read before the comparison, so that a change during the comparison is found in the next
        // round.
        let digest = self.gateway.configuration_digest().await?;
        if self.can_skip_comparison(task, digest) {
            report.late = self.find_late_planes(task, spec).await?;
            return Ok(RoundOutcome::WroteNothing);
        }

        let mut set = match self.cached_set.take() {
            Some((fetched_for, set)) if fetched_for == *task => set,
            _ => self.fetch_amended_set(task).await?,
        };
        let outcome = self.compare_and_write(task, &mut set, spec, report).await;
        // Keep the set even after a failure, so that the retry need not fetch it.
        let is_amended = self.results.amend(&mut set);
        if outcome != Ok(RoundOutcome::WroteNothing) {
            self.own_writes.note_round(task, spec, &set, began_at);
        }
        if !is_amended {
            self.cached_set = Some((task.clone(), set));
        }
        let outcome = outcome?;
        report.late = self.find_late_planes(task, spec).await?;

        // A write makes `digest` outdated, so only a round without one lets later ones stop early.
        if outcome == RoundOutcome::WroteNothing {
            self.record_round_without_writes(task, digest, report);
        }
        Ok(outcome)
    }

    /// Fetches the task's set. If it lacks results of this agent's writes, the leader gets them.
    async fn fetch_amended_set(&mut self, task: &ConfigTask) -> Result<ConfigSet, Failure> {
        let mut set = self.exchange.fetch_set(task).await?;
        if self.results.amend(&mut set) {
            self.exchange.amend_set(task, &set).await?;
        }
        Ok(set)
    }

    /// Compares the set with Kong's entities, writes the permitted changes, and reports both.
    async fn compare_and_write(
        &mut self,
        task: &ConfigTask,
        set: &mut ConfigSet,
        spec: &NodeSpec,
        report: &mut ConfigReport,
    ) -> Result<RoundOutcome, Failure> {
        // The leader learns only later that a round has finished the revision. Until then
        // `task.write` stays on, but `remaining.write` is already off.
        let remaining = remaining_task(task, self.finished_task.as_ref());
        if !remaining.write {
            // Kong has the revision, except for the ids that it has refused. So stop treating the
            // revision's edits as work to do.
            set.mark_applied(|id| {
                remaining.refused.contains_key(id) || report.refused.contains_key(id)
            });
        }

        let pause_began_at = self.refusal_pause_began_at;
        let is_pause_over = pause_began_at.is_none_or(|at| at.elapsed() >= REFUSAL_RETRY_PAUSE);
        let refusals_to_skip = if is_pause_over {
            BTreeMap::new()
        } else {
            report.refused.clone()
        };
        let mut diff = self
            .compare(&remaining, set, spec, refusals_to_skip)
            .await?;

        let writes = order(&diff.writes.due);
        report.pending = u32::try_from(writes.len()).unwrap_or(u32::MAX);
        let outcome = self
            .write_changes(&remaining, set, &writes, &mut diff, Authority::Leader)
            .await?;
        if !task.held {
            self.write_counts
                .refuse_endless(task.grant, &mut diff.writes);
        }
        // If the pause was over, this round has retried any earlier refusals, so the next pause
        // begins. A new refusal gets a full pause too.
        if is_pause_over || has_new_refusal(&diff, report) {
            self.refusal_pause_began_at = Some(Instant::now());
        }

        if outcome == RoundOutcome::Wrote {
            report_healed_drift(report, &diff.writes, &remaining, set);
            // Usually only the next round finds that the revision is finished. But a small edit of
            // the declarative file is read back at once.
            if remaining.write && self.has_kong_loaded_edit(&diff.writes).await {
                diff.writes.due.clear();
                report.pending = 0;
                self.record_finished(task, BTreeMap::new());
            }
        }
        // Once the declarative file has the whole revision, remember that over a restart. While a
        // person holds the task, the file is not written.
        let is_all_written = report.pending == 0 && !task.held;
        if is_all_written && let Some(progress) = &diff.file_progress {
            self.gateway.record_file_progress(progress)?;
        }
        if task.write {
            repeat_conflicts(&remaining, &mut diff.writes);
            self.repeat_damage(set, &mut diff.writes);
        }
        report_differences(report, diff.writes, &remaining, set, spec);
        Ok(outcome)
    }

    /// Kong may have all edits of a write that has damaged another field. No later comparison
    /// refuses that write, but its revision must still fail.
    fn repeat_damage(&mut self, set: &ConfigSet, writes: &mut Writes) {
        self.damage
            .retain(|_, (revision, _)| *revision > set.written_revision);
        for (id, (_, why)) in &self.damage {
            writes.refused.insert(id.clone(), why.clone());
        }
    }

    /// Notes that Kong has the revision of `task`, except for the `refused` configurations.
    fn record_finished(&mut self, task: &ConfigTask, refused: BTreeMap<String, Failure>) {
        let task = task.clone();
        self.finished_task = Some(FinishedTask { task, refused });
    }

    /// Checks a small edit of the declarative file entity by entity, so that the user need not wait
    /// for the next comparison. Returns true only if Kong has every change.
    async fn has_kong_loaded_edit(&self, writes: &Writes) -> bool {
        let Some(edit) = &writes.file_edit else {
            return false;
        };
        if !writes.refused.is_empty() || writes.due.len() > MAX_READ_BACK {
            return false;
        }

        for change in &writes.due {
            let entity = self.gateway.read_entity(&change.id).await;
            let schema = edit.schemas.get(&change.plugin);
            let is_made = entity.is_some_and(|entity| change.is_made_in(&entity, schema));
            if !is_made {
                return false;
            }
        }
        true
    }

    /// Whether a recent idle round has compared the same task with the same entities.
    fn can_skip_comparison(&self, task: &ConfigTask, digest: u64) -> bool {
        self.last_idle_round.as_ref().is_some_and(|last| {
            last.task == *task
                && last.digest == digest
                && last.ended_at.elapsed() < FULL_COMPARISON_INTERVAL
        })
    }

    /// Notes whether the revision is finished, and whether later rounds may stop early.
    fn record_round_without_writes(
        &mut self,
        task: &ConfigTask,
        digest: u64,
        report: &ConfigReport,
    ) {
        // Writes are still pending if a person has put the task on hold.
        if report.pending == 0 {
            self.record_finished(task, report.refused.clone());
        }
        // With refusals, the comparisons have to go on, so that these are tried again.
        if report.refused.is_empty() {
            self.last_idle_round = Some(IdleRound {
                task: task.clone(),
                digest,
                ended_at: Instant::now(),
            });
            // Rounds that stop early do not need the set.
            self.cached_set = None;
        }
    }

    /// Finds Kong's data planes that have not loaded the last write. Skips the search unless the
    /// leader waits for the answer: to complete a revision, or an operation such as an upgrade that
    /// has taken its last step (`spec.finishing`).
    async fn find_late_planes(
        &self,
        task: &ConfigTask,
        spec: &NodeSpec,
    ) -> Result<Vec<LatePlane>, Failure> {
        if task.write || !spec.finishing.is_empty() {
            self.gateway.find_late_data_planes().await
        } else {
            Ok(Vec::new())
        }
    }
}

/// Reports again which edits an earlier round has refused because another tool had changed the
/// entity. If the edit was a deletion, later comparisons do not find that conflict, but the leader
/// must still learn of it.
fn repeat_conflicts(remaining: &ConfigTask, writes: &mut Writes) {
    let refusals = remaining.refused.clone().into_iter();
    let conflicts = refusals.filter(|(_, why)| why.code == Code::CONFIG_CHANGED);
    writes.refused.extend(conflicts);
}

fn has_new_refusal(diff: &RoundDiff, last_report: &ConfigReport) -> bool {
    let mut refused_ids = diff.writes.refused.keys();
    refused_ids.any(|id| !last_report.refused.contains_key(id))
}
