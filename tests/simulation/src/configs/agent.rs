//! A simulated agent's work on the plugin configurations that kctl manages.
//!
//! The agent's spec has a *task*, which names a revision of the configurations and the *grant* that
//! allows this node to write it. The agent works in *rounds*:
//!
//! 1. It compares Kong with the revision.
//! 2. It lets the leader confirm that its grant is still current.
//! 3. It makes one write in each step, while its lease lasts.
//! 4. It reports the result.

use std::collections::BTreeMap;

use kctl_agent_core::config_task::{FinishedTask, may_write, must_confirm_task, remaining_task};
use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask};
use kctl_shared::spec::Failure;

use super::{Round, Write};
use crate::agent::{Environment, Process};
use crate::applier::SCAN_EVERY_MS;
use crate::machine::Machine;

/// The pause before the agent writes a configuration again that Kong has refused.
const TRY_REFUSED_EVERY_MS: u64 = 60_000;

impl Process {
    /// Compares, or makes one write. Returns whether it did anything.
    pub fn config_step(&mut self, machine: &Machine, env: &mut Environment<'_>) -> bool {
        match self.configs.round.take() {
            Some(round) => self.continue_round(round, machine, env),
            None => self.begin_round_if_due(machine, env),
        }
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
            return self.report_waiting(&round.task, Code::LEASE_LOST);
        }
        round.lease_end = self.lease_until;

        // While a user has the group on hold, the agent only reports the differences.
        let has_writes = !round.pending_writes.is_empty();
        if round.task.held || !has_writes {
            self.finish_round(round);
            return true;
        }
        // Asking the leader takes a step of its own. `env.config_grant` is the leader's answer.
        if !round.confirmed && must_confirm_task(has_writes) {
            if env.config_grant != Some(round.task.grant) {
                return self.report_waiting(&round.task, Code::STALE_GRANT);
            }
            round.confirmed = true;
        } else {
            self.write_next(&mut round, machine, env);
        }
        self.configs.round = Some(round);
        true
    }

    /// Makes the round's next write. Kong refuses a configuration of a plugin that it lacks.
    fn write_next(&mut self, round: &mut Round, machine: &Machine, env: &mut Environment<'_>) {
        let Some((id, new_config)) = round.pending_writes.pop() else {
            return;
        };
        match &new_config {
            Some(config) if !machine.kong.loaded.contains_key(&config.plugin) => {
                round
                    .refused
                    .insert(id, Failure::new(Code::ENTITY_REFUSED, "not enabled"));
                self.configs.refused_at = env.now;
                return;
            }
            Some(config) => {
                env.entities.insert(id.clone(), config.plugin.clone());
                env.config_store.values.insert(id.clone(), config.value);
            }
            None => {
                env.entities.remove(&id);
            }
        }
        env.writes.push(Write {
            id,
            new_config,
            task: round.task.clone(),
        });
    }

    /// Reports a round. The task is done only after a round that had nothing to write.
    fn finish_round(&mut self, round: Round) {
        let mut report = self.report_on(&round.task);
        report.pending = round.write_count;
        report.refused = round.refused;
        report.waiting = None;
        report.except.clone_from(&round.task.except);
        report.scans += 1;
        if report.pending == 0 {
            self.configs.done = Some(FinishedTask {
                task: round.task,
                refused: report.refused.clone(),
            });
        }
        self.configs.report = Some(report);
    }

    /// Compares Kong with the task's revision, which begins a round. Returns whether it did
    /// anything.
    fn begin_round_if_due(&mut self, machine: &Machine, env: &Environment<'_>) -> bool {
        let Some(task) = self
            .ledger
            .spec
            .as_ref()
            .and_then(|spec| spec.configs.clone())
        else {
            // Without a task, the only work is to withdraw the report on the former one.
            return self.configs.report.take().is_some();
        };
        let report = self.report_on(&task);
        let is_in_sync = report.scans > 0 && report.pending == 0;
        if is_in_sync && env.now.since(self.configs.compared_at) < SCAN_EVERY_MS {
            return false;
        }
        if !machine.kong.is_up || !machine.has_admin_api || !self.has_lease(env.now) {
            return self.report_waiting(&task, Code::LEASE_LOST);
        }

        self.configs.compared_at = env.now;
        self.configs.round = Some(self.plan_round(task, &report, machine, env));
        true
    }

    /// Decides which differences the agent writes, and which it keeps reporting as refused.
    fn plan_round(
        &self,
        task: ConfigTask,
        report: &ConfigReport,
        machine: &Machine,
        env: &Environment<'_>,
    ) -> Round {
        let set = &env.config_store.sets[&task.set];
        // `except` names the plugins whose configurations the agent leaves alone.
        let differences = env
            .config_store
            .differences(env.entities, set, &task.except);
        // Once the agent has seen the revision in Kong, its remaining task no longer writes it.
        let remaining_task = remaining_task(&task, self.configs.done.as_ref());
        let is_retry_due = env.now.since(self.configs.refused_at) >= TRY_REFUSED_EVERY_MS;

        let mut pending_writes = Vec::new();
        let mut refused = BTreeMap::new();
        for (id, new_config) in differences {
            // A refusal in the task is final. A refusal in the last report lasts until the retry.
            let final_refusal = remaining_task.refused.get(&id);
            let recent_refusal = if is_retry_due {
                None
            } else {
                report.refused.get(&id)
            };
            let belongs_to_task =
                may_write(&remaining_task, &set.changed, &id) || final_refusal.is_some();
            if !belongs_to_task {
                continue;
            }
            if let Some(failure) = recent_refusal.or(final_refusal) {
                refused.insert(id, failure.clone());
            } else {
                pending_writes.push((id, new_config));
            }
        }

        Round {
            task,
            pid: machine.kong.pid,
            lease_end: self.lease_until,
            write_count: u32::try_from(pending_writes.len()).unwrap(),
            pending_writes,
            refused,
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

    /// Reports why the work cannot continue. Returns whether that changed the report.
    fn report_waiting(&mut self, task: &ConfigTask, code: Code) -> bool {
        let mut report = self.report_on(task);
        report.waiting = Some(Failure::new(code, "made up"));
        let changed = self.configs.report.as_ref() != Some(&report);
        self.configs.report = Some(report);
        changed
    }
}
