//! An agent in small steps, so that it can be killed between any two. The product's functions decide: `reconcile`,
//! `LedgerState::admits`, `Attempts`, `status::compose`, `is_due` and `tally`. This file only simulates what they act on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kctl_node_agent::action::Action;
use kctl_node_agent::gateway::WantedPlugins;
use kctl_node_agent::ledger::LedgerState;
use kctl_node_agent::reconcile::{AgentPolicy, DrainState, NodeObservation, reconcile};
use kctl_node_agent::status;
use kctl_shared::codes::Code;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::{EntityReport, Failure, Grant, NodeSpec, NodeStatus, Placement};
use kctl_shared::time::Timestamp;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::applier::Scan;
use super::configs::{Shop, Work, Write};
use super::machine::{Machine, Workers};

/// Everything outside of its node that an agent can use in one step.
pub struct Surroundings<'a> {
    pub now: Timestamp,
    pub rng: &'a mut SmallRng,
    /// The group's entities: id to plugin.
    pub entities: &'a mut BTreeMap<String, PluginName>,
    /// Entities whose service or route was deleted.
    pub orphans: &'a BTreeSet<String>,
    /// Whether random faults happen.
    pub chaos: bool,
    pub facts: Vec<Fact>,
    pub shop: &'a mut Shop,
    /// The grant for the group's configurations, if the leader confirms it to this node.
    pub config_grant: Option<Grant>,
    pub writes: Vec<Write>,
}

/// An event on a node that the invariants check.
#[derive(Clone, Debug)]
pub enum Fact {
    Reloaded {
        before: Workers,
        after: Workers,
        proven: WantedPlugins,
        asked: Option<Box<NodeSpec>>,
    },
    Deleted {
        plugin: PluginName,
        placement: Placement,
    },
    EntityDeleted {
        id: String,
    },
    EntitiesSaved {
        ids: Vec<String>,
    },
    EntityAttached {
        id: String,
        plugin: PluginName,
    },
    /// A complete scan found no entity of the plugin.
    FoundNone(PluginName),
    Conflict(String),
    RolledBack,
    Refused,
    Fetched(PluginName),
    /// The agent began something although its node is held.
    BegunWhileHeld(Action),
}

#[derive(Debug)]
pub struct Agent {
    /// The state on disk.
    pub record: LedgerState,
    pub process: Option<Process>,
}

#[derive(Debug, Default)]
pub struct Process {
    pub record: LedgerState,
    pub inbox: VecDeque<NodeSpec>,
    doing: Option<Doing>,
    pub scan: Option<Scan>,
    pub report: Option<EntityReport>,
    pub configs: Work,
    pub scanned_at: Timestamp,
    pub lease_until: Timestamp,
    /// A new status that was not sent to the control plane yet.
    pub status: Option<NodeStatus>,
    pub told: Option<NodeStatus>,
    /// What was observed for the last status, and whether anything else in the status has changed since.
    looked: Option<NodeObservation>,
    changed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum At {
    Write,
    Prepare,
    Hup,
    Prove,
    RollbackWrite,
    RollbackPrepare,
    RollbackHup,
}

#[derive(Debug)]
struct Doing {
    /// Empty if no plugin was requested and the agent restores the former state.
    plugins: BTreeMap<PluginName, Grant>,
    wanted: WantedPlugins,
    at: At,
    unlucky: bool,
}

impl Agent {
    /// Another installation of the agent. `serial` makes its nonce unique.
    pub fn new(node: &NodeId, serial: u64) -> Self {
        let nonce = format!("nonce-{node}-{serial}");
        let record = LedgerState {
            node: Some(node.clone()),
            nonce,
            ..LedgerState::default()
        };
        let mut agent = Self {
            record,
            process: None,
        };
        agent.start();
        agent
    }

    pub fn start(&mut self) {
        // Only the written state survives a restart.
        let written = serde_json::to_vec(&self.record).unwrap();
        let mut record: LedgerState = serde_json::from_slice(&written).unwrap();
        record.restart();
        self.record = record.clone();
        self.process = Some(Process {
            record,
            ..Process::default()
        });
    }

    /// Performs one small step. Returns whether there was anything to do.
    pub fn step(&mut self, machine: &mut Machine, around: &mut Surroundings<'_>) -> bool {
        let Self {
            record,
            process: Some(process),
        } = self
        else {
            return false;
        };
        let entity_work =
            process.entity_step(machine, around) | process.config_step(machine, around);
        if let Some(doing) = process.doing.take() {
            process.doing = process.enact_step(doing, machine, around);
            *record = process.record.clone();
            process.changed = true;
            return true;
        }
        let accepted = !process.inbox.is_empty();
        process.changed |= accepted;
        while let Some(spec) = process.inbox.pop_front() {
            match process.record.admits(&spec) {
                Ok(true) => process.record.follow(spec),
                Ok(false) => {}
                Err(fault) if fault.code == Code::SPEC_CONFLICT => {
                    around.facts.push(Fact::Conflict(fault.message))
                }
                Err(_) => around.facts.push(Fact::Refused),
            }
        }
        let in_use = in_use(around.entities);
        let observed = process.observe(machine, &in_use);
        let spec = process.record.spec.as_ref();
        let traffic = machine
            .clients
            .as_mut()
            .map(|clients| clients.measure(around.now, &machine.loaded, spec));
        if process.changed
            || entity_work
            || traffic.is_some()
            || process.looked.as_ref() != Some(&observed)
        {
            let mut status = status::compose(spec, &observed, &process.record.attempts, None);
            status.traffic = traffic;
            status.task.clone_from(&process.report);
            status.configures = true;
            status.configs.clone_from(&process.configs.report);
            if process.told.as_ref() != Some(&status) {
                process.status = Some(status);
            }
            process.looked = Some(observed.clone());
            process.changed = false;
        }
        let action = spec.and_then(|spec| {
            reconcile(spec, &observed, &process.record.attempts, around.now)
                .into_iter()
                .next()
        });
        let acts = action.is_some();
        if spec.is_some_and(|s| s.hold.is_some()) {
            let leaves = |a: &&Action| {
                !matches!(a, Action::Drain { .. } | Action::Undrain | Action::RollBack)
            };
            around.facts.extend(
                action
                    .iter()
                    .find(leaves)
                    .cloned()
                    .map(Fact::BegunWhileHeld),
            );
        }
        if let Some(action) = action {
            process.execute(action, &observed, machine, around);
            process.changed = true;
        }
        if process.changed || accepted {
            *record = process.record.clone();
        }
        acts || entity_work
    }
}

pub fn in_use(entities: &BTreeMap<String, PluginName>) -> BTreeSet<PluginName> {
    entities.values().cloned().collect()
}

impl Process {
    pub fn is_at_rest(&self) -> bool {
        self.doing.is_none() && !self.record.rollback_due
    }

    pub fn reserve_link_dir_number(&mut self) -> u64 {
        self.record.generation += 1;
        self.record.generation
    }

    fn observe(&self, machine: &Machine, in_use: &BTreeSet<PluginName>) -> NodeObservation {
        let record = &self.record;
        let used = machine.used(&record.proven);
        NodeObservation {
            kong: machine.observe(in_use),
            stored: machine.stored.clone(),
            proven: record.proven.clone(),
            next_start: record.next_start.clone(),
            proof_holds: machine.still_runs(&record.proven),
            rollback_due: record.rollback_due,
            managed: record.managed.clone(),
            idle_link_dirs: machine.link_dirs.keys().any(|g| !used.contains(g)),
            tainted: record.tainted.clone(),
            last_reload: record.last_reload,
            policy: AgentPolicy {
                reload_interval_ms: 300,
                drains: machine.drains,
                ..AgentPolicy::default()
            },
            traffic: record.traffic,
            ..NodeObservation::default()
        }
    }

    fn execute(
        &mut self,
        action: Action,
        observed: &NodeObservation,
        machine: &mut Machine,
        around: &mut Surroundings<'_>,
    ) {
        let attempts = &mut self.record.attempts;
        let unlucky = around.chaos && around.rng.random_bool(0.1);
        match action {
            Action::Fetch { plugin, grant, .. } if unlucky => attempts.wait(
                &plugin,
                grant,
                Failure::new(Code::FETCH_FAILED, "made up"),
                around.now,
            ),
            Action::Fetch {
                plugin,
                grant,
                release,
            } => {
                machine
                    .stored
                    .entry(plugin.clone())
                    .or_default()
                    .insert(release.placement());
                attempts.succeed(&plugin, grant);
                around.facts.push(Fact::Fetched(plugin));
            }
            Action::Preflight {
                plugins,
                wanted,
                how,
            } => {
                // A preflight does not find every error.
                if machine.tries(&wanted) || (around.chaos && around.rng.random_bool(0.3)) {
                    attempts.pass_all(&plugins, &wanted, how);
                } else {
                    attempts.reject(&plugins, &Failure::new(Code::PREFLIGHT_FAILED, "made up"));
                }
            }
            Action::Enact {
                plugins,
                mut wanted,
            } => {
                if !wanted
                    .listed
                    .iter()
                    .all(|(name, release)| machine.has(name, release))
                {
                    return self.give_up(&plugins, "FILES_CHANGED");
                }
                let known = [&observed.kong.conf_link_dir, &observed.proven.link_dir];
                let known = known
                    .into_iter()
                    .flatten()
                    .find(|g| machine.links_exactly(g, &wanted))
                    .cloned();
                wanted.link_dir =
                    known.or_else(|| machine.link(self.reserve_link_dir_number(), &wanted));
                self.record.managed.extend(plugins.keys().cloned());
                self.record.last_reload = Some(around.now);
                let unlucky = unlucky && around.rng.random_bool(0.4);
                self.doing = Some(Doing {
                    plugins,
                    wanted,
                    at: At::Write,
                    unlucky,
                });
            }
            Action::Arrange {
                plugin,
                grant,
                wanted,
            } if !machine.tries(&wanted) => {
                attempts.fail(
                    &plugin,
                    grant,
                    Failure::new(Code::PREFLIGHT_FAILED, "made up"),
                );
            }
            Action::Arrange {
                plugin,
                grant,
                mut wanted,
            } => {
                wanted.link_dir = machine.link(self.reserve_link_dir_number(), &wanted);
                machine.conf.edit(&wanted);
                // A real start prepares by itself.
                machine.prepared = machine.conf.clone();
                let record = &mut self.record;
                record
                    .next_start
                    .arranged(&plugin, grant, &wanted, &mut record.attempts);
                record.managed.insert(plugin);
                (record.proven, record.rollback_due) = (wanted, false);
            }
            Action::Confirm => self.record.next_start.confirm(),
            Action::RollBack => {
                self.doing = Some(Doing {
                    plugins: BTreeMap::new(),
                    wanted: self.rollback_target(),
                    at: At::RollbackWrite,
                    unlucky,
                });
            }
            Action::Delete { plugin, placement } => {
                let used = machine.used(&self.record.proven);
                machine.link_dirs.retain(|g, _| used.contains(g));
                if let Some(stored) = machine.stored.get_mut(&plugin) {
                    stored.remove(&placement);
                    if stored.is_empty() {
                        machine.stored.remove(&plugin);
                    }
                }
                around.facts.push(Fact::Deleted { plugin, placement });
            }
            Action::Drain { .. } => {
                self.record.traffic = if unlucky {
                    DrainState::Unsure
                } else {
                    DrainState::Out
                }
            }
            Action::Undrain => {
                self.record.traffic = if unlucky {
                    DrainState::Unsure
                } else {
                    DrainState::In
                }
            }
            Action::DeleteIdleLinkDirs => {
                let used = machine.used(&self.record.proven);
                machine.link_dirs.retain(|g, _| used.contains(g));
            }
        }
    }

    /// The configuration to roll back to: the verified plugins, and no others of kctl.
    fn rollback_target(&self) -> WantedPlugins {
        let mut back = self.record.proven.clone();
        let ours = self
            .record
            .managed
            .iter()
            .filter(|n| !back.listed.contains_key(*n))
            .cloned();
        back.unlisted = ours.collect();
        back
    }

    /// Follows the steps of the gateway: write, prepare, reload, verify. If the verification fails, it rolls back.
    fn enact_step(
        &mut self,
        mut doing: Doing,
        machine: &mut Machine,
        around: &mut Surroundings<'_>,
    ) -> Option<Doing> {
        let used = in_use(around.entities);
        let back = self.rollback_target();
        let wait = |this: &mut Self, doing: &Doing, code: &str| {
            for (plugin, grant) in &doing.plugins {
                this.record.attempts.wait(
                    plugin,
                    *grant,
                    Failure::new(Code::parse(code), "made up"),
                    around.now,
                );
            }
        };
        doing.at = match doing.at {
            At::Write => {
                if machine.proves(&doing.wanted) {
                    self.proven(doing);
                    return None;
                }
                if !machine.up {
                    wait(self, &doing, "KONG_DOWN");
                    return None;
                }
                let mut next = machine.conf.clone();
                next.edit(&doing.wanted);
                if machine.admin && !used.is_subset(&next.listed) {
                    wait(self, &doing, "IN_USE_NOT_ENABLED");
                    return None;
                }
                machine.conf = next;
                At::Prepare
            }
            At::Prepare => {
                machine.prepared = machine.conf.clone();
                At::Hup
            }
            At::Hup if machine.proves(&doing.wanted) => At::Prove,
            At::Hup if !machine.up => {
                // No reload was sent, so restoring the files is enough.
                machine.conf.edit(&back);
                machine.prepared = machine.conf.clone();
                wait(self, &doing, "KONG_DOWN");
                return None;
            }
            At::Hup => {
                self.hup(machine, &used, around);
                At::Prove
            }
            At::Prove if machine.proves(&doing.wanted) && !doing.unlucky => {
                self.proven(doing);
                return None;
            }
            At::Prove => At::RollbackWrite,
            At::RollbackWrite => {
                if machine.proves(&back) {
                    around.facts.push(Fact::RolledBack);
                    return self.finish_rollback(&doing);
                }
                machine.conf.edit(&back);
                At::RollbackPrepare
            }
            At::RollbackPrepare => {
                machine.prepared = machine.conf.clone();
                At::RollbackHup
            }
            At::RollbackHup => {
                let refused = machine.admin && !used.is_subset(&machine.prepared.listed);
                if !refused && machine.up {
                    self.hup(machine, &used, around);
                }
                if machine.proves(&back) {
                    around.facts.push(Fact::RolledBack);
                    return self.finish_rollback(&doing);
                }
                self.record.rollback_due = !self.record.next_start.is_awaited();
                self.give_up(&doing.plugins, "RELOAD_UNPROVEN");
                return None;
            }
        };
        Some(doing)
    }

    fn hup(
        &mut self,
        machine: &mut Machine,
        used: &BTreeSet<PluginName>,
        around: &mut Surroundings<'_>,
    ) {
        let before = machine.loaded.clone();
        if machine.hup(used) {
            let asked = self.record.spec.clone().map(Box::new);
            let proven = self.record.proven.clone();
            around.facts.push(Fact::Reloaded {
                before,
                after: machine.loaded.clone(),
                proven,
                asked,
            });
        }
    }

    fn finish_rollback(&mut self, doing: &Doing) -> Option<Doing> {
        self.record.rollback_due = false;
        self.give_up(&doing.plugins, "RELOAD_UNPROVEN");
        None
    }

    fn proven(&mut self, doing: Doing) {
        self.record.proven = doing.wanted;
        self.record.next_start.confirm();
        for (plugin, grant) in &doing.plugins {
            self.record.attempts.succeed(plugin, *grant);
        }
    }

    fn give_up(&mut self, plugins: &BTreeMap<PluginName, Grant>, code: &str) {
        self.record
            .attempts
            .give_up(plugins, &Failure::new(Code::parse(code), "made up"));
    }
}
