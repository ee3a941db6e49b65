//! A simulated agent that works in small steps, so that it can be killed between any two.
//!
//! The product's own functions decide: `reconcile`, `LedgerState::admits`, `Attempts` and
//! `status::compose`. This file only carries their decisions out on a simulated [`Machine`].
//!
//! In one step, the agent either continues a change of Kong (write kong.conf, prepare, reload,
//! verify), or takes new specs, observes its node, updates its status and executes one action.
//!
//! A *spec* is the state that the leader wants on the node. The *ledger* is the agent's state file.
//! An *entity* is a plugin configuration in Kong, and a *link directory* links the releases that
//! one configuration of Kong loads.
//!
//! Of the actions, `Preflight` tests a list of plugins, and `Enact` reloads Kong with it. `Arrange`
//! writes it for the next start of a Kong that is down, and `Confirm` records that start. The list
//! that the agent last verified in Kong is the *proven* one.

mod change;
mod monitor;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;

use kctl_protocol::codes::Code;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{Failure, Grant, NodeSpec, NodeStatus, Placement};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::action::Action;
use kctl_reconcile::ledger_state::LedgerState;
use kctl_reconcile::reconcile::{AgentPolicy, DrainState, NodeObservation, reconcile};
use kctl_reconcile::status;
use kctl_reconcile::wanted::WantedPlugins;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::applier::TaskWork;
use super::configs::{Amendment, ConfigStore, ConfigWork, Write};
use super::machine::{Machine, Workers};
use change::{Change, ChangeStep};
pub use monitor::Monitor;

/// While faults happen: the chance that an action fails.
const FAILURE_CHANCE: f64 = 0.1;
/// The share of these failures that make the verification of a reload fail.
const FAILED_PROOF_CHANCE: f64 = 0.4;
/// The chance that a preflight misses a broken release.
const MISSED_ERROR_CHANCE: f64 = 0.3;
/// The shortest time between two reloads of a node.
const RELOAD_INTERVAL_MS: u64 = 300;

/// Everything outside of its node that an agent can use in one step.
pub struct Environment<'a> {
    pub now: Timestamp,
    pub rng: &'a mut SmallRng,
    /// The group's entities: id to plugin.
    pub entities: &'a mut BTreeMap<String, PluginName>,
    /// Entities whose service or route was deleted.
    pub orphans: &'a BTreeSet<String>,
    /// Whether random faults happen.
    pub chaos: bool,
    /// What happened in this step, for the invariants.
    pub events: Vec<AgentEvent>,
    pub config_store: &'a mut ConfigStore,
    /// The grant for the group's configurations, if the leader confirms it to this node.
    pub config_grant: Option<Grant>,
    /// The writes of configurations in this step, for the invariants.
    pub writes: Vec<Write>,
    /// The set that the agent sends to the leader in this step.
    pub amendment: Option<Amendment>,
}

/// An event on a node that the invariants check.
#[derive(Clone, Debug)]
pub enum AgentEvent {
    Reloaded(Reload),
    FilesDeleted {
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
    EmptyScan(PluginName),
    /// Two specs of one generation differ.
    SpecConflict(String),
    RolledBack,
    /// The agent gave a harmful release up, because it had no leader.
    Abandoned,
    /// The agent took harmful values back, because it had no leader.
    ValuesTakenBack,
    SpecRefused,
    Fetched(PluginName),
    /// The agent began something although its node is held.
    BegunWhileHeld(Action),
}

/// A reload that Kong accepted, with what the agent had verified and was asked for at that time.
#[derive(Clone, Debug)]
pub struct Reload {
    pub before: Workers,
    pub after: Workers,
    pub proven: WantedPlugins,
    pub spec: Option<Box<NodeSpec>>,
}

/// One installation of the agent, with its process if that is running.
#[derive(Debug)]
pub struct Agent {
    /// The state on disk.
    pub ledger: LedgerState,
    pub process: Option<Process>,
}

/// The memory of a running agent, which is lost when it is killed.
#[derive(Debug, Default)]
pub struct Process {
    /// The working copy of [`Agent::ledger`].
    pub ledger: LedgerState,
    /// Specs that have arrived, and that the agent has not looked at yet.
    pub inbox: VecDeque<NodeSpec>,
    change: Option<Change>,
    /// One for each entity task of the spec.
    pub tasks: Vec<TaskWork>,
    pub configs: ConfigWork,
    pub lease_until: Timestamp,
    /// Runs while the node has clients.
    pub monitor: Option<Monitor>,
    /// A new status that was not sent to the control plane yet.
    pub status: Option<NodeStatus>,
    /// The status that was sent last.
    pub sent_status: Option<NodeStatus>,
    /// The observation from which the last status was composed.
    last_observation: Option<NodeObservation>,
    /// Whether anything else that the status shows may have changed since then.
    is_status_stale: bool,
}

impl Agent {
    /// Another installation of the agent. `serial` makes its nonce unique.
    pub fn new(node: &NodeId, serial: u64) -> Self {
        let nonce = format!("nonce-{node}-{serial}");
        let ledger = LedgerState {
            node: Some(node.clone()),
            nonce,
            ..LedgerState::default()
        };
        let mut agent = Self {
            ledger,
            process: None,
        };
        agent.start();
        agent
    }

    /// Starts a new process. One that is still running is killed.
    pub fn start(&mut self) {
        // Only the written state survives a restart.
        let written = serde_json::to_vec(&self.ledger).unwrap();
        let mut ledger: LedgerState = serde_json::from_slice(&written).unwrap();
        ledger.restart();
        self.ledger = ledger.clone();
        self.process = Some(Process {
            ledger,
            ..Process::default()
        });
    }

    /// The epoch and generation of the spec on the disk.
    pub fn fence(&self) -> Fence {
        fence_of(&self.ledger)
    }

    /// Performs one small step. Returns whether there was anything to do.
    pub fn step(&mut self, machine: &mut Machine, env: &mut Environment<'_>) -> bool {
        let Self {
            ledger: ledger_on_disk,
            process: Some(process),
        } = self
        else {
            return false;
        };

        // Work on Kong's entities runs beside everything else.
        let did_scan = process.entity_step(machine, env);
        let did_configure = process.config_step(machine, env);
        let did_entity_work = did_scan || did_configure;

        // A change of Kong that has begun must end before the agent looks at its spec again.
        if let Some(change) = process.change.take() {
            process.change = process.continue_change(change, machine, env);
            *ledger_on_disk = process.ledger.clone();
            process.is_status_stale = true;
            return true;
        }

        let has_new_specs = !process.inbox.is_empty();
        process.accept_specs(env);
        process.is_status_stale |= has_new_specs || did_entity_work;
        let observed = process.observe(machine, &plugins_in_use(env.entities), env.now);
        process.update_status(&observed, machine, env.now);

        let action = process.next_action(&observed, env);
        let has_acted = action.is_some();
        if let Some(action) = action {
            process.execute(action, &observed, machine, env);
            process.is_status_stale = true;
        }
        if has_acted || has_new_specs {
            *ledger_on_disk = process.ledger.clone();
        }
        has_acted || did_entity_work
    }
}

/// The position of a spec in the cluster's history. An agent never goes back to a lower one (I8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fence {
    pub epoch: u64,
    pub generation: u64,
}

pub fn fence_of(ledger: &LedgerState) -> Fence {
    match &ledger.spec {
        Some(spec) => Fence {
            epoch: spec.epoch,
            generation: spec.generation,
        },
        None => Fence::default(),
    }
}

/// The plugins that have entities.
pub fn plugins_in_use(entities: &BTreeMap<String, PluginName>) -> BTreeSet<PluginName> {
    entities.values().cloned().collect()
}

impl Process {
    /// Whether no change of Kong is running and no rollback is due.
    pub fn is_at_rest(&self) -> bool {
        self.change.is_none() && !self.ledger.rollback_due
    }

    pub fn reserve_link_dir_number(&mut self) -> u64 {
        self.ledger.reserved_link_dirs += 1;
        self.ledger.reserved_link_dirs
    }

    /// Follows each spec of the inbox that the ledger admits.
    fn accept_specs(&mut self, env: &mut Environment<'_>) {
        while let Some(spec) = self.inbox.pop_front() {
            match self.ledger.admits(&spec) {
                Ok(true) => self.ledger.follow(spec),
                // The agent follows this spec already.
                Ok(false) => {}
                Err(fault) if fault.code == Code::SPEC_CONFLICT => {
                    env.events.push(AgentEvent::SpecConflict(fault.message))
                }
                Err(_) => env.events.push(AgentEvent::SpecRefused),
            }
        }
    }

    /// Composes the status if anything in it may have changed, and queues it if it has.
    fn update_status(&mut self, observed: &NodeObservation, machine: &Machine, now: Timestamp) {
        let spec = self.ledger.spec.as_ref();
        let monitor = self.monitor.as_mut();
        let traffic = monitor.and_then(|monitor| monitor.on_turn(spec, observed, machine, now));
        let is_unchanged = !self.is_status_stale
            && traffic.is_none()
            && self.last_observation.as_ref() == Some(observed);
        if is_unchanged {
            return;
        }

        let mut status = status::compose(spec, observed, &self.ledger.attempts, None);
        status.traffic = traffic;
        status.set_entity_reports(self.tasks.iter().map(|work| work.report.clone()));
        status.configures = true;
        status.configs.clone_from(&self.configs.report);
        if self.sent_status.as_ref() != Some(&status) {
            self.status = Some(status);
        }
        self.last_observation = Some(observed.clone());
        self.is_status_stale = false;
    }

    /// Asks `reconcile` what to do, and reports an action that a hold forbids.
    fn next_action(&self, observed: &NodeObservation, env: &mut Environment<'_>) -> Option<Action> {
        let spec = self.ledger.spec.as_ref()?;
        let action = reconcile(spec, observed, &self.ledger.attempts, env.now)
            .into_iter()
            .next()?;
        let is_allowed_while_held = matches!(
            action,
            Action::Drain { .. } | Action::Undrain | Action::RollBack
        );
        if spec.hold.is_some() && !is_allowed_while_held {
            env.events.push(AgentEvent::BegunWhileHeld(action.clone()));
        }
        Some(action)
    }

    fn find_unattended_harm(&self, now: Timestamp) -> Option<Failure> {
        if now < self.lease_until {
            return None;
        }
        let spec = self.ledger.spec.as_ref()?;
        let loaded_at = self.ledger.last_reload.unwrap_or_default();
        self.monitor
            .as_ref()?
            .recorder
            .find_total_failure(spec, loaded_at, now)
    }

    fn observe(
        &self,
        machine: &Machine,
        in_use: &BTreeSet<PluginName>,
        now: Timestamp,
    ) -> NodeObservation {
        let ledger = &self.ledger;
        let used = machine.used_link_dirs(&ledger.proven);
        NodeObservation {
            kong: machine.observe(in_use),
            stored: machine.stored.clone(),
            proven: ledger.proven.clone(),
            next_start: ledger.next_start.clone(),
            proof_holds: machine.still_runs(&ledger.proven),
            rollback_due: ledger.rollback_due,
            managed: ledger.managed.clone(),
            has_idle_link_dirs: machine.link_dirs.keys().any(|dir| !used.contains(dir)),
            tainted: ledger.tainted.clone(),
            last_reload: ledger.last_reload,
            policy: AgentPolicy {
                reload_interval_ms: RELOAD_INTERVAL_MS,
                drains: machine.drains,
                ..AgentPolicy::default()
            },
            drain_state: ledger.traffic,
            unattended_harm: self.find_unattended_harm(now),
            ..NodeObservation::default()
        }
    }

    /// Carries out an action of `reconcile`. One that reloads Kong only begins here.
    fn execute(
        &mut self,
        action: Action,
        observed: &NodeObservation,
        machine: &mut Machine,
        env: &mut Environment<'_>,
    ) {
        let attempts = &mut self.ledger.attempts;
        let should_fail = env.chaos && env.rng.random_bool(FAILURE_CHANCE);
        match action {
            Action::Fetch { plugin, grant, .. } if should_fail => attempts.retry_later(
                &plugin,
                grant,
                Failure::new(Code::FETCH_FAILED, "made up"),
                env.now,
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
                env.events.push(AgentEvent::Fetched(plugin));
            }
            Action::Preflight {
                plugins,
                wanted,
                how,
            } => {
                // While faults happen, a preflight may also pass a broken release.
                if machine.passes_preflight(&wanted)
                    || (env.chaos && env.rng.random_bool(MISSED_ERROR_CHANCE))
                {
                    attempts.record_passed_preflight(&plugins, &wanted, how);
                } else {
                    attempts.record_failed_preflight(
                        &plugins,
                        &Failure::new(Code::PREFLIGHT_FAILED, "made up"),
                    );
                }
            }
            Action::Enact { plugins, wanted } => {
                let has_all_files = wanted
                    .listed
                    .iter()
                    .all(|(name, release)| machine.has_files(name, release));
                if !has_all_files {
                    return self.give_up(&plugins, Code::FILES_CHANGED);
                }
                let change = Change {
                    plugins,
                    wanted,
                    next_step: ChangeStep::Write,
                    should_fail: should_fail && env.rng.random_bool(FAILED_PROOF_CHANCE),
                };
                self.begin_change(change, observed, machine, env.now);
            }
            Action::Arrange {
                plugin,
                grant,
                wanted,
            } if !machine.passes_preflight(&wanted) => {
                attempts.fail(
                    &plugin,
                    grant,
                    Failure::new(Code::PREFLIGHT_FAILED, "made up"),
                );
            }
            Action::Arrange {
                plugin,
                grant,
                wanted,
            } => self.arrange_next_start(plugin, grant, wanted, machine),
            Action::Confirm => self.ledger.next_start.confirm(),
            Action::Abandon {
                plugins,
                mut wanted,
                failure,
            } => {
                wanted.link_dir = self.find_or_create_link_dir(&wanted, observed, machine);
                self.ledger.abandon(&plugins, wanted, &failure);
                env.events.push(AgentEvent::Abandoned);
            }
            Action::RollBack => {
                self.change = Some(Change {
                    plugins: BTreeMap::new(),
                    wanted: self.rollback_target(),
                    next_step: ChangeStep::RollbackWrite,
                    should_fail,
                });
            }
            Action::Delete { plugin, placement } => {
                machine.delete_idle_link_dirs(&self.ledger.proven);
                machine.delete_files(&plugin, &placement);
                env.events
                    .push(AgentEvent::FilesDeleted { plugin, placement });
            }
            Action::Drain { .. } | Action::Undrain if should_fail => {
                self.ledger.traffic = DrainState::Unsure
            }
            Action::Drain { .. } => self.ledger.traffic = DrainState::Out,
            Action::Undrain => self.ledger.traffic = DrainState::In,
            Action::DeleteIdleLinkDirs => machine.delete_idle_link_dirs(&self.ledger.proven),
        }
    }

    /// Gives the change its link directory. The following steps of the agent carry it out.
    fn begin_change(
        &mut self,
        mut change: Change,
        observed: &NodeObservation,
        machine: &mut Machine,
        now: Timestamp,
    ) {
        change.wanted.link_dir = self.find_or_create_link_dir(&change.wanted, observed, machine);
        self.ledger.managed.extend(change.plugins.keys().cloned());
        self.ledger.last_reload = Some(now);
        self.change = Some(change);
    }

    /// Writes the configuration that Kong loads at its next start, without a reload.
    fn arrange_next_start(
        &mut self,
        plugin: PluginName,
        grant: Grant,
        mut wanted: WantedPlugins,
        machine: &mut Machine,
    ) {
        wanted.link_dir = machine.create_link_dir(self.reserve_link_dir_number(), &wanted);
        machine.kong.conf.edit(&wanted);
        // A real Kong runs `kong prepare` when it starts. The simulated one needs that done here.
        machine.kong.prepare();

        let ledger = &mut self.ledger;
        ledger
            .next_start
            .record_arranged(&plugin, grant, &wanted, &mut ledger.attempts);
        ledger.managed.insert(plugin);
        ledger.proven = wanted;
        ledger.rollback_due = false;
    }

    fn find_or_create_link_dir(
        &mut self,
        wanted: &WantedPlugins,
        observed: &NodeObservation,
        machine: &mut Machine,
    ) -> Option<PathBuf> {
        let candidates = [&observed.kong.conf_link_dir, &observed.proven.link_dir];
        let existing = candidates
            .into_iter()
            .flatten()
            .find(|dir| machine.links_exactly(dir, wanted))
            .cloned();
        existing.or_else(|| machine.create_link_dir(self.reserve_link_dir_number(), wanted))
    }
}
