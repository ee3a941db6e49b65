//! Simulates the plugin configurations that kctl manages.
//!
//! A user's change makes a new *revision*, which names a complete *set* of configurations. The
//! leader gives one agent a *grant* to write it into Kong ([`agent`]). Meanwhile, other people
//! change Kong directly ([`users`]). That is *drift*, which a group may choose to *heal*.
//!
//! This file keeps the sets and Kong's values, and checks these invariants:
//!
//! - **C1** A node does not write for an older grant after another node has written for a newer
//!   one.
//! - **C2** What others change stays, unless the group heals it or a later revision changes it too.
//! - **C3** A revision counts as applied only when Kong has it.

mod agent;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use kctl_agent_core::config_task::FinishedTask;
use kctl_core::state::configs::{Configs, suspended_plugins};
use kctl_core::state::{ClusterState, Command};
use kctl_shared::configs::{ConfigReport, ConfigTask};
use kctl_shared::digest::Digest;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{Failure, Grant};
use kctl_shared::time::Timestamp;

use super::control::group;
use super::invariants::{CheckResult, require};
use super::world::World;

/// The sets of all revisions, the values in Kong, and the history that the invariants need.
#[derive(Debug, Default)]
pub struct ConfigStore {
    sets: BTreeMap<Digest, ConfigSet>,
    /// The configuration of each entity that kctl created.
    values: BTreeMap<String, u64>,
    /// The newest write: its grant and its node.
    last_write: Option<(Grant, NodeId)>,
    /// The entities that others changed since the newest revision was set.
    drift_since_set: BTreeSet<String>,
    /// The entities that others changed after a revision was applied, with that revision's number.
    drift_since_applied: BTreeMap<String, u32>,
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
    /// The configurations that Kong rejected, by id.
    refused: BTreeMap<String, Failure>,
    /// Whether the leader has confirmed that the task's grant is current.
    confirmed: bool,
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
    /// `None` if the agent deleted the entity.
    new_config: Option<Config>,
    task: ConfigTask,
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

    /// The writes that would make Kong match the set. Plugins in `except` are left alone.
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

    /// Records a write of an agent, after checking that its grant is not outdated (C1), and that it
    /// overwrites no change of others that should stay (C2).
    pub fn check_and_record_write(&mut self, node: &NodeId, write: &Write) -> CheckResult {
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

    /// Checks an accepted command: Kong must have a revision that is concluded as applied (C3).
    pub fn check_command(
        &mut self,
        command: &Command,
        cluster: &ClusterState,
        entities: &BTreeMap<String, PluginName>,
    ) -> CheckResult {
        match command {
            Command::SetConfigs { .. } => self.drift_since_set.clear(),
            Command::ConcludeConfigs { refused, .. } => {
                self.check_revision_is_in_kong(cluster, entities, refused)?
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that Kong has each configuration that the newest revision changes (C3).
    fn check_revision_is_in_kong(
        &self,
        cluster: &ClusterState,
        entities: &BTreeMap<String, PluginName>,
        refused: &BTreeMap<String, Failure>,
    ) -> CheckResult {
        let record = &cluster.groups[&group()];
        let Some(newest) = record.configs.newest() else {
            return Ok(());
        };
        let set = &self.sets[&newest.set];
        let suspended = suspended_plugins(cluster, record);

        let mut lost = None;
        for (id, config) in &set.entries {
            // Kong may lack a configuration that it refused, that others changed since, or whose
            // plugin is being installed or removed.
            let may_be_missing = refused.contains_key(id)
                || self.drift_since_set.contains(id)
                || suspended.contains(config.plugin.as_str());
            if set.changed.contains(id) && !may_be_missing && !self.is_in_kong(entities, id, config)
            {
                lost = Some((id, config));
                break;
            }
        }
        require("C3", lost.is_none(), || {
            format!(
                "revision {} counts as applied, but Kong lacks {lost:?}",
                newest.number
            )
        })
    }

    /// Notes that something other than a revision has changed or deleted the entity.
    ///
    /// C3 then no longer expects the entity in Kong. If the caller passes the group's `configs` and
    /// their newest revision is applied, C2 also forbids overwriting the change for that revision.
    pub fn note_drift(&mut self, id: &str, configs: Option<&Configs>) {
        self.drift_since_set.insert(id.to_owned());
        if let Some(newest) = configs
            .and_then(Configs::newest)
            .filter(|revision| revision.applied.is_some())
        {
            self.drift_since_applied
                .insert(id.to_owned(), newest.number);
        }
    }
}

impl World {
    /// Describes how the configurations in Kong still differ from the newest revision, if they do.
    pub fn config_mismatch(&self) -> Option<String> {
        let record = self.cluster.groups.get(&group())?;
        let newest = record.configs.current()?;
        // Only a node with an Admin API could write them.
        if !self.nodes.values().any(|node| node.machine.has_admin_api) {
            return None;
        }
        // Once a revision is applied, `applied` holds the configurations that Kong has refused.
        let Some(refused) = &newest.applied else {
            let node = record.configs.applier.as_ref().map(|(node, _)| node);
            let process = node.and_then(|node| self.nodes.get(node)?.agent.process.as_ref());
            let report = process.and_then(|process| process.configs.report.as_ref());
            return Some(format!(
                "revision {} is not applied by {node:?}, which reports {report:?}",
                newest.number
            ));
        };
        // After that, drift may stay unless the group heals it.
        if !record.configs.heal {
            return None;
        }

        let except = suspended_plugins(&self.cluster, record);
        let set = &self.config_store.sets[&newest.set];
        let differences = self.config_store.differences(&self.entities, set, &except);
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
