//! Simulates the plugin configurations that kctl manages.
//!
//! A user's change makes a new *revision*, which names a complete *set* of configurations. One
//! agent brings it into Kong in *rounds*: it compares, lets the leader confirm its grant, makes one
//! write in each step, and reports. Meanwhile, other people change Kong directly. The invariants
//! are:
//!
//! - **C1** A node does not write for an older grant after another node has written for a newer
//!   one.
//! - **C2** What others change stays, unless the group heals it or a later revision changes it too.
//! - **C3** A revision counts as applied only when Kong has it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_control_plane::state::configs::{
    ConfigRevision, Configs, is_suspended, suspended_plugins,
};
use kctl_control_plane::state::maintenance::GroupChange;
use kctl_control_plane::state::operation::RequestKey;
use kctl_control_plane::state::{ClusterState, Command};
use kctl_node_agent::entities::configs::{
    FinishedTask, may_write, must_confirm_task, remaining_task,
};
use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask};
use kctl_shared::digest::Digest;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{Failure, Grant, Stage};
use kctl_shared::time::Timestamp;
use rand::RngExt as _;

use super::agent::{Environment, Process};
use super::applier::SCAN_EVERY_MS;
use super::control::group;
use super::invariants::{CheckResult, require};
use super::machine::Machine;
use super::requests::{PLUGINS, plugin};
use super::world::World;

/// Different configurations of one plugin.
const CONFIGS_PER_PLUGIN: u32 = 2;
const TRY_REFUSED_EVERY_MS: u64 = 60_000;

/// The sets of all revisions, the values in Kong, and the history that the invariants need.
#[derive(Debug, Default)]
pub struct ConfigStore {
    sets: BTreeMap<Digest, ConfigSet>,
    /// The configuration of each entity that kctl created.
    values: BTreeMap<String, u64>,
    /// The newest write: its grant and its node.
    last_write: Option<(Grant, NodeId)>,
    /// What others changed since the newest revision was set.
    drift_since_set: BTreeSet<String>,
    /// What others changed after a revision was applied, with its number.
    drift_since_applied: BTreeMap<String, u32>,
}

/// One configuration. A unique number stands for its settings.
#[derive(Clone, Debug)]
struct Config {
    plugin: PluginName,
    value: u64,
}

/// An entity's id with the configuration that it should get, or `None` if it should be deleted.
type Difference = (String, Option<Config>);

/// The configurations of one revision, by the ids of their entities.
#[derive(Clone, Debug, Default)]
struct ConfigSet {
    entries: BTreeMap<String, Config>,
    /// The ids that kctl manages, including deleted ones.
    owned: BTreeSet<String>,
    /// The ids that changed since the last applied revision.
    changed: BTreeSet<String>,
}

/// A write that an agent has made to Kong.
#[derive(Debug)]
pub struct Write {
    id: String,
    /// `None`: it is deleted.
    new_config: Option<Config>,
    task: ConfigTask,
}

/// An agent's work on configurations.
#[derive(Debug, Default)]
pub struct ConfigWork {
    pub report: Option<ConfigReport>,
    round: Option<Round>,
    compared_at: Timestamp,
    refused_at: Timestamp,
    /// The task for which the agent found that Kong has the revision.
    done: Option<FinishedTask>,
}

/// The writes that follow from one comparison.
#[derive(Debug)]
struct Round {
    task: ConfigTask,
    /// The Kong that answered the comparison. A restart of Kong closes the round's connections.
    pid: u32,
    /// End of the lease at the last write.
    lease_end: Timestamp,
    /// The number of writes that the comparison found necessary.
    write_count: u32,
    pending_writes: Vec<Difference>,
    refused: BTreeMap<String, Failure>,
    /// Whether the leader has confirmed that the task's grant is current.
    confirmed: bool,
}

impl ConfigStore {
    fn is_in_kong(
        &self,
        entities: &BTreeMap<String, PluginName>,
        id: &str,
        config: &Config,
    ) -> bool {
        entities.get(id) == Some(&config.plugin) && self.values.get(id) == Some(&config.value)
    }

    /// How Kong differs from the set, except for some plugins.
    fn differences(
        &self,
        entities: &BTreeMap<String, PluginName>,
        set: &ConfigSet,
        except: &BTreeSet<String>,
    ) -> Vec<Difference> {
        let mut differences = Vec::new();
        for (id, config) in &set.entries {
            if !self.is_in_kong(entities, id, config) && !except.contains(config.plugin.as_str()) {
                differences.push((id.clone(), Some(config.clone())));
            }
        }
        for id in &set.owned {
            if !set.entries.contains_key(id)
                && let Some(plugin) = entities.get(id)
                && !except.contains(plugin.as_str())
            {
                differences.push((id.clone(), None));
            }
        }
        differences
    }

    /// Checks a write of an agent.
    pub fn check_write(&mut self, node: &NodeId, write: &Write) -> CheckResult {
        let Write {
            id,
            new_config,
            task,
        } = write;
        if let Some((grant, other)) = &self.last_write {
            require("C1", other == node || *grant <= task.grant, || {
                format!(
                    "{node} wrote {id} for {}, but {other} has written for {grant}",
                    task.grant
                )
            })?;
        }
        let overwrites_drift = self
            .drift_since_applied
            .get(id)
            .is_some_and(|revision| task.revision <= *revision && !task.heal);
        require("C2", !overwrites_drift, || {
            format!(
                "{node} changed {id} to {new_config:?} for revision {}, which was applied before",
                task.revision
            )
        })?;
        let set = &self.sets[&task.set];
        require("C2", task.heal || set.changed.contains(id), || {
            format!(
                "{node} changed {id}, which revision {} does not change",
                task.revision
            )
        })?;
        self.drift_since_applied.remove(id);
        self.last_write = Some((task.grant, node.clone()));
        Ok(())
    }

    /// Checks a command that was accepted.
    pub fn check_command(
        &mut self,
        command: &Command,
        cluster: &ClusterState,
        entities: &BTreeMap<String, PluginName>,
    ) -> CheckResult {
        match command {
            Command::SetConfigs { .. } => self.drift_since_set.clear(),
            Command::ConcludeConfigs { refused, .. } => {
                let record = &cluster.groups[&group()];
                let Some(newest) = record.configs.newest() else {
                    return Ok(());
                };
                let set = &self.sets[&newest.set];
                let except = suspended_plugins(cluster, record);
                let is_excused = |id: &String, plugin: &PluginName| {
                    refused.contains_key(id)
                        || self.drift_since_set.contains(id)
                        || except.contains(plugin.as_str())
                };
                let mut changed_entries = set
                    .entries
                    .iter()
                    .filter(|(id, _)| set.changed.contains(*id));
                let lost = changed_entries.find(|(id, config)| {
                    !is_excused(id, &config.plugin) && !self.is_in_kong(entities, id, config)
                });
                require("C3", lost.is_none(), || {
                    format!(
                        "revision {} counts as applied, but Kong lacks {lost:?}",
                        newest.number
                    )
                })?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes that the entity was changed or deleted, but not for a revision.
    pub fn note_drift(&mut self, id: &str, configs: Option<&Configs>) {
        self.drift_since_set.insert(id.to_owned());
        if let Some(newest) = configs
            .and_then(Configs::newest)
            .filter(|r| r.applied.is_some())
        {
            self.drift_since_applied
                .insert(id.to_owned(), newest.number);
        }
    }
}

impl Process {
    /// Compares, or makes one write. Returns whether it did anything.
    pub fn config_step(&mut self, machine: &Machine, env: &mut Environment<'_>) -> bool {
        let Some(mut round) = self.configs.round.take() else {
            return self.compare(machine, env);
        };
        // A lease that ran out since the last write does not count, even if it was renewed.
        let is_leased = env.now < round.lease_end && self.has_lease(env.now);
        if !is_leased || !machine.is_up || machine.pid != round.pid {
            return self.report_waiting(&round.task, Code::LEASE_LOST);
        }
        round.lease_end = self.lease_until;

        if round.task.held || round.pending_writes.is_empty() {
            self.finish_round(round);
            return true;
        }
        if !round.confirmed && must_confirm_task(true) {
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

    fn write_next(&mut self, round: &mut Round, machine: &Machine, env: &mut Environment<'_>) {
        let Some((id, new_config)) = round.pending_writes.pop() else {
            return;
        };
        match &new_config {
            Some(config) if !machine.loaded.contains_key(&config.plugin) => {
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

    /// Compares Kong with the task's set and begins a round, if that is due.
    fn compare(&mut self, machine: &Machine, env: &Environment<'_>) -> bool {
        let Some(task) = self
            .ledger
            .spec
            .as_ref()
            .and_then(|spec| spec.configs.clone())
        else {
            return self.configs.report.take().is_some();
        };
        let report = self.report_on(&task);
        if env.now.since(self.configs.compared_at) < SCAN_EVERY_MS
            && report.scans > 0
            && report.pending == 0
        {
            return false;
        }
        if !machine.is_up || !machine.has_admin_api || !self.has_lease(env.now) {
            return self.report_waiting(&task, Code::LEASE_LOST);
        }

        self.configs.compared_at = env.now;
        let set = &env.config_store.sets[&task.set];
        let mut pending_writes = env
            .config_store
            .differences(env.entities, set, &task.except);
        let remaining_task = remaining_task(&task, self.configs.done.as_ref());
        pending_writes.retain(|(id, _)| {
            may_write(&remaining_task, &set.changed, id) || remaining_task.refused.contains_key(id)
        });

        // Rejected configurations are tried again now and then.
        let is_retry_due = env.now.since(self.configs.refused_at) >= TRY_REFUSED_EVERY_MS;
        let mut refused = BTreeMap::new();
        for (id, _) in &pending_writes {
            let recent_failure = if is_retry_due {
                None
            } else {
                report.refused.get(id)
            };
            if let Some(failure) = recent_failure.or(remaining_task.refused.get(id)) {
                refused.insert(id.clone(), failure.clone());
            }
        }
        pending_writes.retain(|(id, _)| !refused.contains_key(id));

        self.configs.round = Some(Round {
            task,
            pid: machine.pid,
            lease_end: self.lease_until,
            write_count: u32::try_from(pending_writes.len()).unwrap(),
            pending_writes,
            refused,
            confirmed: false,
        });
        true
    }

    /// The current report if it is about this task, or else an empty one.
    fn report_on(&self, task: &ConfigTask) -> ConfigReport {
        let known = self
            .configs
            .report
            .clone()
            .filter(|report| report.grant == task.grant);
        known.unwrap_or_else(|| ConfigReport::for_task(task))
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

impl World {
    /// A person changes or deletes one configuration, or how drift is treated.
    pub fn change_config(&mut self, member: usize) {
        let serial = self.next_serial();
        let name = plugin(self.config_rng.random_range(0..PLUGINS.len()));
        let state = &self.members[member].state;
        let Some(record) = state.groups.get(&group()) else {
            return;
        };
        if self.config_rng.random_bool(0.1) {
            let change = GroupChange::HealConfigs(!record.configs.heal);
            return self.change_group(member, "drift treated in another way", change);
        }
        // Like the API, accept a configuration only if every node runs its plugin.
        if !self.is_enabled_everywhere(member, &name)
            || !record.plugins.contains_key(&name)
            || is_suspended(state, record, name.as_str())
        {
            return;
        }

        let newest = record.configs.newest();
        let mut set = newest
            .map(|r| self.config_store.sets[&r.set].clone())
            .unwrap_or_default();
        if newest.is_some_and(|r| r.applied.is_some()) {
            set.changed.clear();
        }
        let id = format!(
            "{name}-{}",
            self.config_rng.random_range(0..CONFIGS_PER_PLUGIN)
        );
        if self.config_rng.random_bool(0.7) {
            set.entries.insert(
                id.clone(),
                Config {
                    plugin: name,
                    value: serial,
                },
            );
        } else {
            set.entries.remove(&id);
        }
        set.changed.insert(id.clone());
        set.owned.insert(id);

        let revision = ConfigRevision {
            number: newest.map_or(0, |r| r.number) + 1,
            set: Digest::of(&serial.to_be_bytes()),
            count: u32::try_from(set.entries.len()).unwrap(),
            plugins: set
                .entries
                .values()
                .map(|config| config.plugin.to_string())
                .collect(),
            summary: String::new(),
            undo_to: None,
            request: RequestKey {
                id: format!("configs-{serial}"),
                body: "b".into(),
            },
            reason: String::new(),
            at: self.now,
            applied: None,
            watch: None,
        };
        self.config_store.sets.insert(revision.set, set);
        self.count("configurations set");
        self.propose(
            member,
            vec![Command::SetConfigs {
                group: group(),
                revision: Box::new(revision),
            }],
            None,
        );
    }

    fn is_enabled_everywhere(&self, member: usize, plugin: &PluginName) -> bool {
        let member = &self.members[member];
        member.inventory.with_fleet(|fleet| {
            member.state.staying_nodes_of(&group()).all(|(node, _)| {
                let status = fleet
                    .status(node)
                    .and_then(|status| status.plugins.get(plugin));
                status.is_some_and(|status| status.stage == Stage::Enabled)
            })
        })
    }

    /// A person changes a managed configuration directly in Kong.
    pub fn change_config_by_hand(&mut self) {
        let ids: Vec<String> = self
            .config_store
            .values
            .keys()
            .filter(|id| self.entities.contains_key(*id))
            .cloned()
            .collect();
        if ids.is_empty() {
            return;
        }
        let id = ids[self.config_rng.random_range(0..ids.len())].clone();
        let serial = self.next_serial();
        self.count("configuration changed by others");
        self.add_trace(|| format!("{id} changed by others"));
        self.config_store
            .note_drift(&id, self.cluster.groups.get(&group()).map(|g| &g.configs));
        self.config_store.values.insert(id, serial);
    }

    /// Describes how the configurations in Kong still differ from the newest revision, if they do.
    pub fn config_mismatch(&self) -> Option<String> {
        let record = self.cluster.groups.get(&group())?;
        let newest = record.configs.current()?;
        // Only a node with an Admin API could write them.
        if !self.nodes.values().any(|node| node.machine.has_admin_api) {
            return None;
        }
        if newest.applied.is_none() {
            let node = record.configs.applier.as_ref().map(|(node, _)| node);
            let process = node.and_then(|node| self.nodes.get(node)?.agent.process.as_ref());
            let report = process.and_then(|process| process.configs.report.as_ref());
            return Some(format!(
                "revision {} is not applied by {node:?}, which reports {report:?}",
                newest.number
            ));
        }
        if !record.configs.heal {
            return None;
        }

        let except = suspended_plugins(&self.cluster, record);
        let set = &self.config_store.sets[&newest.set];
        let differences = self.config_store.differences(&self.entities, set, &except);
        let refused = newest.applied.as_ref()?;
        let (id, _) = differences
            .into_iter()
            .find(|(id, _)| !refused.contains_key(id))?;
        let (node, _) = record.configs.applier.as_ref()?;
        let process = self.nodes.get(node)?.agent.process.as_ref()?;
        let report = &process.configs.report;
        Some(format!(
            "{id} is not healed by {node}, which reports {report:?}"
        ))
    }
}
