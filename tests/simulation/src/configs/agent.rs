//! A simulated agent's work on the plugin configurations that kctl manages. It follows
//! `node-agent/src/entities/configs/round.rs`, for a Kong with a database.
//!
//! The agent's spec has a *task*, which names a revision of the configurations and the *grant* that
//! allows this node to write it. The agent works in *rounds*, and other events can come between any
//! two steps:
//!
//! 1. It reads Kong, and the planner decides on the writes.
//! 2. It lets the leader confirm that its grant is still current.
//! 3. For each write, it reads the row again if it had one, and then writes, while its lease lasts.
//! 4. It reports the result. If Kong has stored other values than it got, the next round first
//!    gives the leader the amended set.

use std::collections::{BTreeMap, VecDeque};

use kctl_kong_config::exchange::{ConfigSet, KongSnapshot};
use kctl_kong_config::order::{self, order};
use kctl_kong_config::sending::{Request, WriteResults};
use kctl_kong_config::writes::{self, Writes};
use kctl_protocol::codes::Code;
use kctl_protocol::configs::{ConfigReport, ConfigTask};
use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::config_task::unattended::{OwnWrites, build_undo_task};
use kctl_reconcile::config_task::{
    FinishedTask, WriteCounts, choose_duty, must_confirm_task, remaining_task,
};

use super::Write;
use super::kong::{Kong, Row, has_loaded};
use super::laws::Outcome;
use crate::agent::{AgentEvent, Environment, Process};
use crate::applier::SCAN_EVERY_MS;
use crate::machine::Machine;

/// The pause before the agent writes a configuration again that Kong has refused.
const TRY_REFUSED_EVERY_MS: u64 = 60_000;
/// The pause before the agent sends an amended set again.
const AMEND_AGAIN_MS: u64 = 2_000;

/// An agent's work on configurations.
#[derive(Debug, Default)]
pub struct ConfigWork {
    pub report: Option<ConfigReport>,
    round: Option<Round>,
    compared_at: Timestamp,
    /// The end of the pause in which refused configurations are not written again.
    retry_at: Timestamp,
    /// The task for which the agent found that Kong has the revision.
    done: Option<FinishedTask>,
    /// What the last round has compared, if it had nothing to write.
    idle: Option<Compared>,
    results: WriteResults,
    /// Kong's version after each write whose result is in `results`.
    result_versions: Vec<u64>,
    write_counts: WriteCounts,
    /// The task for which the agent waits for the leader to take an amended set, and until when.
    amending: Option<(ConfigTask, Timestamp)>,
    own_writes: OwnWrites,
}

/// A set that an agent sends to the leader.
#[derive(Debug)]
pub struct Amendment {
    pub task: ConfigTask,
    pub set: ConfigSet,
    /// Kong's version after each write whose result it has.
    pub versions: Vec<u64>,
}

impl ConfigWork {
    /// Whether the agent's report describes Kong as it is now.
    pub(super) fn has_compared(&self, kong: &Kong) -> bool {
        let idle = self.idle.as_ref();
        idle.zip(self.report.as_ref())
            .is_some_and(|(idle, report)| {
                idle.task.grant == report.grant && idle.kong_version == kong.version
            })
    }
}

/// The inputs of a comparison.
#[derive(Debug, PartialEq)]
struct Compared {
    task: ConfigTask,
    kong_version: u64,
    /// Stands for the schemas that Kong has.
    plugin_count: usize,
}

/// The writes that follow from one comparison.
#[derive(Debug)]
struct Round {
    compared: Compared,
    set: ConfigSet,
    kong: KongSnapshot,
    /// The Kong that answered the comparison. A restart of Kong closes the round's connections.
    pid: u32,
    /// End of the lease at the last write.
    lease_end: Timestamp,
    writes: Writes,
    /// The number of requests that the comparison found necessary.
    write_count: u32,
    pending_writes: VecDeque<order::Write>,
    /// The row of the next write, once the agent has read it again.
    checked_row: Option<Row>,
    /// Whether the leader has confirmed that the task's grant is current.
    confirmed: bool,
}

impl Round {
    /// Reads the row of the next write again, or makes that write. Fails if the row has changed
    /// since the comparison.
    fn send_request(
        &mut self,
        work: &mut ConfigWork,
        machine: &Machine,
        env: &mut Environment<'_>,
    ) -> Result<(), Code> {
        let id = &self.pending_writes[0].id;
        let compared_row = self.kong.rows.iter().find(|row| row.id == *id);
        if let Some(compared_row) = compared_row
            && self.checked_row.is_none()
        {
            let row = env.config_store.kong.rows.get(id);
            let row = row.filter(|row| self.kong.has_row(compared_row, &row.to_entity(id)));
            self.checked_row = Some(row.ok_or(Code::CONFIG_CHANGED)?.clone());
            return Ok(());
        }
        self.write_next(work, machine, env)
    }

    fn write_next(
        &mut self,
        work: &mut ConfigWork,
        machine: &Machine,
        env: &mut Environment<'_>,
    ) -> Result<(), Code> {
        let write = self.pending_writes.pop_front().unwrap();
        let id = write.id.clone();
        let task = &self.compared.task;
        let kong = &mut env.config_store.kong;
        let mut record = Write {
            id: id.clone(),
            seen: self.checked_row.take(),
            replaced: kong.rows.get(&id).cloned(),
            written: None,
            task: task.clone(),
            is_confirmed: self.confirmed,
            outcome: Outcome::AsSent,
        };
        let row = self.kong.rows.iter().find(|row| row.id == id);
        if let Some(entity) = self.writes.prepare(&write, row, &self.set, &self.kong) {
            let is_whole = Mutant::WholeEntityWritten.is_planted();
            let request = if is_whole {
                Request::Put(entity.wanted.clone())
            } else {
                entity.build_request()
            };
            let row = Row::of_request(&request, record.replaced.as_ref(), kong.version);
            let mut row = row.ok_or(Code::CONFIG_CHANGED)?;
            let place = row.place;
            let is_taken = kong.find(place).is_some_and(|(holder, _)| *holder != id);
            if is_taken || !has_loaded(machine, place.plugin) {
                let failure = Failure::new(Code::ENTITY_REFUSED, "taken or not enabled");
                self.writes.refused.insert(id, failure);
                return Ok(());
            }

            let answer_with = |row: &Row| serde_json::from_value(row.to_entity(&id)).unwrap();
            let verdict = entity.judge(&request, &answer_with(&row));
            if let Some(correction) = &verdict.correction {
                row = Row::of_request(correction, Some(&row), kong.version).unwrap();
            }
            if let Some(why) = verdict.explain_damage() {
                record.outcome = Outcome::Damaged;
                self.writes
                    .refused
                    .insert(id.clone(), Failure::new(Code::CONFIG_REJECTED, why));
            } else if let Some(result) = entity.find_result(&request, &answer_with(&row))
                && !Mutant::KongsAnswerIgnored.is_planted()
            {
                record.outcome = Outcome::Rewritten;
                let results = BTreeMap::from([(id.clone(), result)]);
                work.results
                    .add(results, &self.set, task.revision, &self.kong.schemas);
                work.result_versions.push(kong.version + 1);
            }
            env.entities
                .extend(place.custom_plugin().map(|plugin| (id.clone(), plugin)));
            record.written = Some(row);
        } else {
            env.entities.remove(&id);
        }
        kong.write(&id, record.written.clone());
        env.writes.push(record);
        Ok(())
    }
}

impl Process {
    /// Compares, or makes one request. Returns whether it did anything.
    pub fn config_step(&mut self, machine: &Machine, env: &mut Environment<'_>) -> bool {
        self.take_back_unattended(machine, env);
        match self.configs.round.take() {
            Some(round) => self.continue_round(round, machine, env),
            None => self.begin_round_if_due(machine, env),
        }
    }

    /// Follows `node-agent/src/entities/configs/round/unattended.rs`, in one step. To the laws, its
    /// writes are those of another writer.
    fn take_back_unattended(&mut self, machine: &Machine, env: &mut Environment<'_>) -> Option<()> {
        let spec = self.ledger.spec.as_ref()?;
        let task = spec.configs.as_ref()?;
        let recorder = &self.monitor.as_ref()?.recorder;
        if env.now < self.lease_until || !machine.kong.is_up {
            return None;
        }
        let count_errors = |key: &str, at| recorder.count_total_failure(key, at, env.now);
        let due = self
            .configs
            .own_writes
            .find_due(spec, env.now, count_errors)?;
        let kong = env.config_store.kong.read(machine);
        let set = due.question.answer(&kong).set;
        let duty = choose_duty(&build_undo_task(task), &set, None, false);
        let writes = writes::plan(&set, &kong, &duty);
        for write in order(&writes.due) {
            let store = &mut *env.config_store;
            let row = kong.rows.iter().find(|row| row.id == write.id);
            let row = writes.prepare(&write, row, &set, &kong).and_then(|entity| {
                let former = store.kong.rows.get(&write.id);
                Row::of_request(&entity.build_request(), former, store.kong.version)
            });
            store.write_without_revision(&write.id, row, None);
        }
        self.configs
            .own_writes
            .note_undo(task, due.revision, env.now);
        env.events.push(AgentEvent::ValuesTakenBack);
        Some(())
    }

    /// Takes one step of `round`, and stores the round again unless it has ended or was abandoned.
    /// Returns whether it did anything.
    fn continue_round(
        &mut self,
        mut round: Round,
        machine: &Machine,
        env: &mut Environment<'_>,
    ) -> bool {
        // A lease that ran out since the last write does not count, even if it was renewed.
        let is_leased = env.now < round.lease_end && self.has_lease(env.now);
        if !is_leased || !machine.kong.is_up || machine.kong.pid != round.pid {
            return self.abandon_round(&round, Code::LEASE_LOST);
        }
        round.lease_end = self.lease_until;

        // While a user has the group on hold, the agent only reports the differences.
        let has_writes = !round.pending_writes.is_empty();
        if round.compared.task.held || !has_writes {
            self.finish_round(round, env.now);
            return true;
        }
        // Asking the leader takes a step of its own. `env.config_grant` is the leader's answer.
        if !round.confirmed && must_confirm_task(has_writes) {
            if env.config_grant != Some(round.compared.task.grant) {
                return self.abandon_round(&round, Code::STALE_GRANT);
            }
            round.confirmed = true;
        } else if let Err(code) = round.send_request(&mut self.configs, machine, env) {
            return self.abandon_round(&round, code);
        }
        if let Some(spec) = &self.ledger.spec {
            let task = &round.compared.task;
            let own_writes = &mut self.configs.own_writes;
            own_writes.note_round(task, spec, &round.set, env.now);
        }
        self.configs.round = Some(round);
        true
    }

    fn abandon_round(&mut self, round: &Round, code: Code) -> bool {
        let mut report = self.report_on(&round.compared.task);
        report.pending = round.write_count;
        report.waiting = Some(Failure::new(code, "made up"));
        self.publish(report)
    }

    /// Reports a round. The task is done only after a round that had nothing to write.
    fn finish_round(&mut self, mut round: Round, now: Timestamp) {
        let task = &round.compared.task;
        if !task.held {
            self.configs
                .write_counts
                .refuse_endless(task.grant, &mut round.writes);
        }
        let mut report = self.report_on(task);
        let mut refused = round.writes.refused;
        let has_new_refusal = refused.keys().any(|id| !report.refused.contains_key(id));
        if now >= self.configs.retry_at || has_new_refusal {
            self.configs.retry_at = now.plus_ms(TRY_REFUSED_EVERY_MS);
        }
        // A deletion with a conflict leaves no difference behind, but the leader must learn of it.
        if task.write {
            let earlier = remaining_task(task, self.configs.done.as_ref()).refused;
            let earlier = earlier.into_iter();
            refused.extend(earlier.filter(|(_, why)| why.code == Code::CONFIG_CHANGED));
        }

        report.pending = round.write_count;
        report.refused = refused;
        report.drift = round.writes.drift;
        report.untagged = round.writes.untagged;
        report.other_edits = round.writes.recreated;
        report.waiting = None;
        report.except.clone_from(&task.except);
        report.scans += 1;
        if report.pending == 0 {
            self.configs.done = Some(FinishedTask {
                task: task.clone(),
                refused: report.refused.clone(),
            });
            self.configs.idle = Some(round.compared);
        }
        self.publish(report);
    }

    /// Compares Kong with the task's revision, which begins a round. Returns whether it did
    /// anything.
    fn begin_round_if_due(&mut self, machine: &Machine, env: &mut Environment<'_>) -> bool {
        let spec = self.ledger.spec.as_ref();
        let has_leader = env.now < self.lease_until;
        let own_writes = &mut self.configs.own_writes;
        let taken_back = spec.map_or_default(|spec| own_writes.update(spec, has_leader, env.now));
        let Some(task) = spec.and_then(|spec| spec.configs.clone()) else {
            // Without a task, the only work is to withdraw the report on the former one.
            self.configs.idle = None;
            self.configs.results = WriteResults::default();
            self.configs.result_versions.clear();
            if !taken_back.is_empty() {
                return self.publish(ConfigReport {
                    taken_back,
                    ..ConfigReport::default()
                });
            }
            return self.configs.report.take().is_some();
        };
        let mut report = self.report_on(&task);
        let is_outdated = spec.is_some_and(|spec| self.configs.own_writes.is_outdated(&task, spec));
        if is_outdated || report.taken_back != taken_back {
            report.taken_back = taken_back;
            return self.publish(report);
        }
        let is_in_sync = report.scans > 0 && report.pending == 0;
        if is_in_sync && env.now.since(self.configs.compared_at) < SCAN_EVERY_MS {
            return false;
        }
        if !machine.kong.is_up || !machine.has_admin_api || !self.has_lease(env.now) {
            report.waiting = Some(Failure::new(Code::LEASE_LOST, "made up"));
            return self.publish(report);
        }

        let mut set = env.config_store.load_set(task.set);
        if self.configs.results.amend(&mut set) {
            return self.send_amendment(task, set, env);
        }

        self.configs.compared_at = env.now;
        let compared = Compared {
            task,
            kong_version: env.config_store.kong.version,
            plugin_count: machine.kong.loaded.len(),
        };
        // The same inputs would give the same result.
        let is_retry_due = !report.refused.is_empty() && env.now >= self.configs.retry_at;
        if is_in_sync && !is_retry_due && self.configs.idle.as_ref() == Some(&compared) {
            report.waiting = None;
            return self.publish(report);
        }
        self.configs.idle = None;
        self.configs.round = Some(self.plan_round(compared, set, report, machine, env));
        true
    }

    /// The agent does nothing else until its task names the amended set.
    fn send_amendment(
        &mut self,
        task: ConfigTask,
        set: ConfigSet,
        env: &mut Environment<'_>,
    ) -> bool {
        let amending = self.configs.amending.as_ref();
        let is_waiting =
            amending.is_some_and(|(sent_for, until)| *sent_for == task && env.now < *until);
        if is_waiting || env.config_grant != Some(task.grant) {
            return false;
        }
        self.configs.amending = Some((task.clone(), env.now.plus_ms(AMEND_AGAIN_MS)));
        let versions = self.configs.result_versions.clone();
        env.amendment = Some(Amendment {
            task,
            set,
            versions,
        });
        true
    }

    fn plan_round(
        &self,
        compared: Compared,
        mut set: ConfigSet,
        report: ConfigReport,
        machine: &Machine,
        env: &Environment<'_>,
    ) -> Round {
        // Once the agent has seen the revision in Kong, its remaining task no longer writes it.
        let task = remaining_task(&compared.task, self.configs.done.as_ref());
        if !task.write {
            set.mark_applied(|id| task.refused.contains_key(id) || report.refused.contains_key(id));
        }
        let mut kong = env.config_store.kong.read(machine);
        kong.rows.retain(|row| !task.except.contains(&row.plugin));

        let file = None;
        let is_passive = false;
        let mut duty = choose_duty(&task, &set, file, is_passive);
        if env.now < self.configs.retry_at {
            duty.recently_refused = report.refused;
        }
        let writes = writes::plan(&set, &kong, &duty);
        let pending_writes = VecDeque::from(order(&writes.due));
        Round {
            compared,
            set,
            kong,
            pid: machine.kong.pid,
            lease_end: self.lease_until,
            writes,
            write_count: u32::try_from(pending_writes.len()).unwrap(),
            pending_writes,
            checked_row: None,
            confirmed: false,
        }
    }

    /// The current report if it is about this task, or else an empty one.
    fn report_on(&self, task: &ConfigTask) -> ConfigReport {
        let current_report = self
            .configs
            .report
            .clone()
            .filter(|report| report.grant == task.grant);
        current_report.unwrap_or_else(|| ConfigReport::for_task(task))
    }

    /// Returns whether the report has changed.
    fn publish(&mut self, report: ConfigReport) -> bool {
        let has_changed = self.configs.report.as_ref() != Some(&report);
        self.configs.report = Some(report);
        has_changed
    }
}
