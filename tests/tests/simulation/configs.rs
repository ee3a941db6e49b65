//! Plugin configurations that kctl manages: people's requests, an agent's rounds, and their invariants.
//!
//! - **C1** A node does not write for an older grant after another node has written for a newer one.
//! - **C2** What others change stays, unless the group heals it or a later revision changes it too.
//! - **C3** A revision counts as applied only when Kong has it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_control_plane::state::configs::{ConfigRevision, Configs, is_suspended, suspended};
use kctl_control_plane::state::maintenance::GroupChange;
use kctl_control_plane::state::operation::RequestKey;
use kctl_control_plane::state::{ClusterState, Command};
use kctl_node_agent::entities::configs::{FinishedTask, asks_first, is_due, remaining};
use kctl_shared::codes::Code;
use kctl_shared::configs::{ConfigReport, ConfigTask};
use kctl_shared::digest::Digest;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{Failure, Grant, Stage};
use kctl_shared::time::Timestamp;
use rand::RngExt as _;

use super::agent::{Process, Surroundings};
use super::applier::{MARGIN_MS, SCAN_EVERY_MS};
use super::control::group;
use super::laws::{Judged, hold};
use super::machine::Machine;
use super::requests::{PLUGINS, plugin};
use super::world::World;

/// Different configurations of one plugin.
const EACH: u32 = 2;
const TRY_REFUSED_EVERY_MS: u64 = 60_000;

/// The sealed sets, and what Kong has.
#[derive(Debug, Default)]
pub struct Shop {
    sets: BTreeMap<Digest, Set>,
    /// The configuration of each entity that kctl created.
    values: BTreeMap<String, u64>,
    /// The newest write: its grant and its node.
    written: Option<(Grant, NodeId)>,
    /// What others changed since the newest revision was set.
    touched: BTreeSet<String>,
    /// What others changed after a revision was applied, with its number.
    by_hand: BTreeMap<String, u32>,
}

#[derive(Clone, Debug, Default)]
struct Set {
    entries: BTreeMap<String, (PluginName, u64)>,
    owned: BTreeSet<String>,
    changed: BTreeSet<String>,
}

#[derive(Debug)]
pub struct Write {
    id: String,
    /// `None`: it is deleted.
    to: Option<(PluginName, u64)>,
    task: ConfigTask,
}

/// An agent's work on configurations.
#[derive(Debug, Default)]
pub struct Work {
    pub report: Option<ConfigReport>,
    round: Option<Round>,
    looked_at: Timestamp,
    refused_at: Timestamp,
    /// The task for which the agent found that Kong has the revision.
    done: Option<FinishedTask>,
}

#[derive(Debug)]
struct Round {
    task: ConfigTask,
    /// The Kong that answered the comparison. Another one has closed the connections.
    pid: u32,
    /// End of the lease at the last write.
    until: Timestamp,
    due: u32,
    open: Vec<(String, Option<(PluginName, u64)>)>,
    refused: BTreeMap<String, Failure>,
    confirmed: bool,
}

impl Shop {
    fn has(
        &self,
        entities: &BTreeMap<String, PluginName>,
        id: &str,
        to: &(PluginName, u64),
    ) -> bool {
        entities.get(id) == Some(&to.0) && self.values.get(id) == Some(&to.1)
    }

    /// How Kong differs from the set, except for some plugins.
    fn differences(
        &self,
        entities: &BTreeMap<String, PluginName>,
        set: &Set,
        except: &BTreeSet<String>,
    ) -> Vec<(String, Option<(PluginName, u64)>)> {
        let wanted = set
            .entries
            .iter()
            .filter(|(id, to)| !self.has(entities, id, to));
        let wanted = wanted.map(|(id, to)| (id.clone(), Some(to.clone())));
        let gone = set
            .owned
            .iter()
            .filter(|id| !set.entries.contains_key(*id) && entities.contains_key(*id));
        let all = wanted.chain(gone.map(|id| (id.clone(), None)));
        let plugin = |id: &str, to: &Option<(PluginName, u64)>| {
            to.as_ref()
                .map(|(plugin, _)| plugin)
                .or(entities.get(id))
                .map(ToString::to_string)
        };
        all.filter(|(id, to)| !plugin(id, to).is_some_and(|plugin| except.contains(&plugin)))
            .collect()
    }

    /// Checks a write of an agent.
    pub fn wrote(&mut self, node: &NodeId, write: &Write) -> Judged {
        let Write { id, to, task } = write;
        if let Some((grant, other)) = &self.written {
            hold("C1", other == node || *grant <= task.grant, || {
                format!(
                    "{node} wrote {id} for {}, but {other} has written for {grant}",
                    task.grant
                )
            })?;
        }
        let kept = self
            .by_hand
            .get(id)
            .is_some_and(|revision| task.revision <= *revision && !task.heal);
        hold("C2", !kept, || {
            format!(
                "{node} changed {id} to {to:?} for revision {}, which was applied before",
                task.revision
            )
        })?;
        let set = &self.sets[&task.set];
        hold("C2", task.heal || set.changed.contains(id), || {
            format!(
                "{node} changed {id}, which revision {} does not change",
                task.revision
            )
        })?;
        self.by_hand.remove(id);
        self.written = Some((task.grant, node.clone()));
        Ok(())
    }

    /// Checks a command that was accepted.
    pub fn accepted(
        &mut self,
        command: &Command,
        truth: &ClusterState,
        entities: &BTreeMap<String, PluginName>,
    ) -> Judged {
        match command {
            Command::SetConfigs { .. } => self.touched.clear(),
            Command::ConcludeConfigs { refused, .. } => {
                let record = &truth.groups[&group()];
                let Some(newest) = record.configs.newest() else {
                    return Ok(());
                };
                let set = &self.sets[&newest.set];
                let except = suspended(truth, record);
                let excused = |id: &String, plugin: &PluginName| {
                    refused.contains_key(id)
                        || self.touched.contains(id)
                        || except.contains(plugin.as_str())
                };
                let mut due = set
                    .entries
                    .iter()
                    .filter(|(id, _)| set.changed.contains(*id));
                let lost = due.find(|(id, to)| !excused(id, &to.0) && !self.has(entities, id, to));
                hold("C3", lost.is_none(), || {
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

    /// Somebody else changed or deleted the entity.
    pub fn changed_by_others(&mut self, id: &str, configs: Option<&Configs>) {
        self.touched.insert(id.to_owned());
        if let Some(newest) = configs
            .and_then(Configs::newest)
            .filter(|r| r.applied.is_some())
        {
            self.by_hand.insert(id.to_owned(), newest.number);
        }
    }
}

impl Process {
    /// Compares, or makes one write. Returns whether it did anything.
    pub fn config_step(&mut self, machine: &Machine, around: &mut Surroundings<'_>) -> bool {
        let Some(mut round) = self.configs.round.take() else {
            return self.compare(machine, around);
        };
        let leased = around.now < round.until && around.now.plus_ms(MARGIN_MS) < self.lease_until;
        if !leased || !machine.up || machine.pid != round.pid {
            return self.interrupted(&round.task, "LEASE_LOST");
        }
        round.until = self.lease_until;
        if round.task.held || round.open.is_empty() {
            let mut report = self.report_on(&round.task);
            (report.pending, report.refused, report.waiting) = (round.due, round.refused, None);
            report.except.clone_from(&round.task.except);
            report.scans += 1;
            if report.pending == 0 {
                self.configs.done = Some(FinishedTask {
                    task: round.task,
                    refused: report.refused.clone(),
                });
            }
            self.configs.report = Some(report);
            return true;
        }
        if !round.confirmed && asks_first(true) {
            if around.config_grant != Some(round.task.grant) {
                return self.interrupted(&round.task, "STALE_GRANT");
            }
            round.confirmed = true;
        } else if let Some((id, to)) = round.open.pop() {
            match &to {
                Some((plugin, _)) if !machine.loaded.contains_key(plugin) => {
                    round
                        .refused
                        .insert(id, Failure::new(Code::ENTITY_REFUSED, "not enabled"));
                    self.configs.refused_at = around.now;
                    self.configs.round = Some(round);
                    return true;
                }
                Some((plugin, value)) => {
                    around.entities.insert(id.clone(), plugin.clone());
                    around.shop.values.insert(id.clone(), *value);
                }
                None => drop(around.entities.remove(&id)),
            }
            around.writes.push(Write {
                id,
                to,
                task: round.task.clone(),
            });
        }
        self.configs.round = Some(round);
        true
    }

    fn compare(&mut self, machine: &Machine, around: &Surroundings<'_>) -> bool {
        let Some(task) = self
            .record
            .spec
            .as_ref()
            .and_then(|spec| spec.configs.clone())
        else {
            return self.configs.report.take().is_some();
        };
        let report = self.report_on(&task);
        if around.now.since(self.configs.looked_at) < SCAN_EVERY_MS
            && report.scans > 0
            && report.pending == 0
        {
            return false;
        }
        if !machine.up || !machine.admin || around.now.plus_ms(MARGIN_MS) >= self.lease_until {
            return self.interrupted(&task, "LEASE_LOST");
        }
        self.configs.looked_at = around.now;
        let set = &around.shop.sets[&task.set];
        let mut open = around.shop.differences(around.entities, set, &task.except);
        let present = remaining(&task, self.configs.done.as_ref());
        open.retain(|(id, _)| {
            is_due(&present, &set.changed, id) || present.refused.contains_key(id)
        });
        // Rejected configurations are tried again now and then.
        let tried = around.now.since(self.configs.refused_at) < TRY_REFUSED_EVERY_MS;
        let before = |id: &String| {
            report
                .refused
                .get(id)
                .filter(|_| tried)
                .or(present.refused.get(id))
                .cloned()
        };
        let known = |id: &String| Some((id.clone(), before(id)?));
        let refused: BTreeMap<_, _> = open.iter().filter_map(|(id, _)| known(id)).collect();
        open.retain(|(id, _)| !refused.contains_key(id));
        let pid = machine.pid;
        let until = self.lease_until;
        let due = u32::try_from(open.len()).unwrap();
        self.configs.round = Some(Round {
            task,
            pid,
            until,
            due,
            open,
            refused,
            confirmed: false,
        });
        true
    }

    fn report_on(&self, task: &ConfigTask) -> ConfigReport {
        let known = self
            .configs
            .report
            .clone()
            .filter(|report| report.grant == task.grant);
        known.unwrap_or_else(|| ConfigReport::of(task))
    }

    fn interrupted(&mut self, task: &ConfigTask, code: &str) -> bool {
        let mut report = self.report_on(task);
        report.waiting = Some(Failure::new(Code::parse(code), "made up"));
        let changed = self.configs.report.as_ref() != Some(&report);
        self.configs.report = Some(report);
        changed
    }
}

impl World {
    /// A person changes or deletes one configuration, or how drift is treated.
    pub fn configure(&mut self, member: usize) {
        let serial = self.serial();
        let name = plugin(self.dice.random_range(0..PLUGINS.len()));
        let state = &self.members[member].state;
        let Some(record) = state.groups.get(&group()) else {
            return;
        };
        if self.dice.random_bool(0.1) {
            let change = GroupChange::HealConfigs(!record.configs.heal);
            return self.say_of_group(member, "drift treated in another way", change);
        }
        // As the API does: only where every node runs the plugin.
        let runs = |node: &NodeId| {
            self.members[member].inventory.with(|fleet| {
                let status = fleet
                    .status(node)
                    .and_then(|status| status.plugins.get(&name));
                status.is_some_and(|status| status.stage == Stage::Enabled)
            })
        };
        let everywhere = state.staying_in(&group()).all(|(node, _)| runs(node));
        if !everywhere
            || !record.plugins.contains_key(&name)
            || is_suspended(state, record, name.as_str())
        {
            return;
        }
        let newest = record.configs.newest();
        let mut set = newest
            .map(|r| self.shop.sets[&r.set].clone())
            .unwrap_or_default();
        if newest.is_some_and(|r| r.applied.is_some()) {
            set.changed.clear();
        }
        let id = format!("{name}-{}", self.dice.random_range(0..EACH));
        if self.dice.random_bool(0.7) {
            set.entries.insert(id.clone(), (name, serial));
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
                .map(|(plugin, _)| plugin.to_string())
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
        self.shop.sets.insert(revision.set, set);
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

    /// Somebody changes a configuration of kctl's without kctl.
    pub fn meddle(&mut self) {
        let there: Vec<String> = self
            .shop
            .values
            .keys()
            .filter(|id| self.entities.contains_key(*id))
            .cloned()
            .collect();
        if there.is_empty() {
            return;
        }
        let id = there[self.dice.random_range(0..there.len())].clone();
        let serial = self.serial();
        self.count("configuration changed by others");
        self.say(|| format!("{id} changed by others"));
        self.shop
            .changed_by_others(&id, self.truth.groups.get(&group()).map(|g| &g.configs));
        self.shop.values.insert(id, serial);
    }

    /// Why the configurations are not as they should be yet, if so.
    pub fn unconfigured(&self) -> Option<String> {
        let record = self.truth.groups.get(&group())?;
        let newest = record
            .configs
            .current()
            .filter(|_| self.nodes.values().any(|n| n.machine.admin))?;
        if newest.applied.is_none() {
            let node = record.configs.applier.as_ref().map(|(node, _)| node);
            let process = node.and_then(|node| self.nodes.get(node)?.agent.process.as_ref());
            let report = process.and_then(|process| process.configs.report.as_ref());
            return Some(format!(
                "revision {} is not applied by {node:?}, which reports {report:?}",
                newest.number
            ));
        }
        let except = suspended(&self.truth, record);
        let set = &self.shop.sets[&newest.set];
        let differing = self.shop.differences(&self.entities, set, &except);
        let refused = newest.applied.as_ref()?;
        let differing = differing
            .into_iter()
            .find(|(id, _)| !refused.contains_key(id));
        let (id, _) = differing.filter(|_| record.configs.heal)?;
        let (node, _) = record.configs.applier.as_ref()?;
        let report = self
            .nodes
            .get(node)?
            .agent
            .process
            .as_ref()?
            .configs
            .report
            .as_ref();
        Some(format!(
            "{id} is not healed by {node}, which reports {report:?}"
        ))
    }
}
