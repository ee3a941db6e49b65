//! A simulated agent's change of Kong, one step at a time: write kong.conf, prepare, reload,
//! verify.
//!
//! If the verification fails, the agent takes the same steps back to the plugins that it verified
//! last. These are the steps of the product's gateway, and the agent can be killed between any two.
//!
//! The [`Machine`] has Kong's list of plugins three times: in kong.conf (`conf`), as `kong prepare`
//! rendered it (`prepared`), and in the workers (`loaded`). The agent's state file, the *ledger*,
//! has the list that it verified last (`proven`).

use std::collections::BTreeMap;

use kctl_kong_model::Conf;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Grant};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::wanted::WantedPlugins;

use super::{AgentEvent, Environment, Process, Reload, plugins_in_use};
use crate::machine::Machine;

/// The next step of a change of Kong.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ChangeStep {
    Write,
    Prepare,
    Reload,
    Prove,
    RollbackWrite,
    RollbackPrepare,
    RollbackReload,
}

/// A change of Kong that has begun.
#[derive(Debug)]
pub struct Change {
    /// Empty if no plugin was requested and the agent restores the former state.
    pub plugins: BTreeMap<PluginName, Grant>,
    pub wanted: WantedPlugins,
    pub next_step: ChangeStep,
    /// An injected fault: the verification will fail.
    pub should_fail: bool,
}

/// Whether the agent can tell that Kong would refuse `conf`, because it lacks a plugin that is
/// still configured. The agent sees those configurations only through an Admin API.
fn expects_refusal(machine: &Machine, conf: &Conf, env: &Environment<'_>) -> bool {
    machine.has_admin_api && !plugins_in_use(env.entities).is_subset(&conf.listed)
}

impl Process {
    /// The configuration to roll back to: the verified plugins, and no others of kctl.
    pub(super) fn rollback_target(&self) -> WantedPlugins {
        let mut former_plugins = self.ledger.proven.clone();
        let unproven = self
            .ledger
            .managed
            .iter()
            .filter(|name| !former_plugins.listed.contains_key(*name))
            .cloned();
        former_plugins.unlisted = unproven.collect();
        former_plugins
    }

    /// Takes one step, and returns the change unless it has ended.
    pub(super) fn continue_change(
        &mut self,
        mut change: Change,
        machine: &mut Machine,
        env: &mut Environment<'_>,
    ) -> Option<Change> {
        change.next_step = match change.next_step {
            ChangeStep::Write if machine.kong.matches(&change.wanted) => {
                // Kong needs no change.
                self.record_proof(change);
                return None;
            }
            ChangeStep::Write => self.write_conf(&change, machine, env)?,
            ChangeStep::Prepare => {
                machine.kong.prepare();
                ChangeStep::Reload
            }
            ChangeStep::Reload => self.reload_for_change(&change, machine, env)?,
            ChangeStep::Prove if machine.kong.matches(&change.wanted) && !change.should_fail => {
                self.record_proof(change);
                return None;
            }
            // The verification has failed.
            ChangeStep::Prove => ChangeStep::RollbackWrite,
            ChangeStep::RollbackWrite => {
                let former_plugins = self.rollback_target();
                if machine.kong.matches(&former_plugins) {
                    self.finish_rollback(&change, env);
                    return None;
                }
                machine.kong.conf.edit(&former_plugins);
                ChangeStep::RollbackPrepare
            }
            ChangeStep::RollbackPrepare => {
                machine.kong.prepare();
                ChangeStep::RollbackReload
            }
            ChangeStep::RollbackReload => {
                self.reload_for_rollback(&change, machine, env);
                return None;
            }
        };
        Some(change)
    }

    /// Edits kong.conf. Returns the next step, or `None` if the change has to be tried again later.
    fn write_conf(
        &mut self,
        change: &Change,
        machine: &mut Machine,
        env: &Environment<'_>,
    ) -> Option<ChangeStep> {
        if !machine.kong.is_up {
            self.retry_later(change, Code::KONG_DOWN, env.now);
            return None;
        }
        let new_conf = machine.kong.conf.edited(&change.wanted);
        if expects_refusal(machine, &new_conf, env) {
            self.retry_later(change, Code::IN_USE_NOT_ENABLED, env.now);
            return None;
        }
        machine.kong.conf = new_conf;
        Some(ChangeStep::Prepare)
    }

    /// Reloads Kong if needed. Returns the next step, or `None` if the change has to be tried again
    /// later.
    fn reload_for_change(
        &mut self,
        change: &Change,
        machine: &mut Machine,
        env: &mut Environment<'_>,
    ) -> Option<ChangeStep> {
        if !machine.kong.is_up {
            // No reload was sent, so restoring the files is enough.
            machine.kong.conf.edit(&self.rollback_target());
            machine.kong.prepare();
            self.retry_later(change, Code::KONG_DOWN, env.now);
            return None;
        }
        if !machine.kong.matches(&change.wanted) {
            if let Some(monitor) = &mut self.monitor {
                let spec = self.ledger.spec.as_ref();
                monitor
                    .recorder
                    .announce_reload(&change.wanted.listed, spec, env.now);
            }
            self.reload(machine, env);
        }
        Some(ChangeStep::Prove)
    }

    /// Takes the last step of a rollback. The change has failed, whether the rollback works or not.
    fn reload_for_rollback(
        &mut self,
        change: &Change,
        machine: &mut Machine,
        env: &mut Environment<'_>,
    ) {
        if machine.kong.is_up && !expects_refusal(machine, &machine.kong.prepared, env) {
            self.reload(machine, env);
        }
        if machine.kong.matches(&self.rollback_target()) {
            self.finish_rollback(change, env);
            return;
        }
        // The rollback did not take effect. It stays due, unless the node waits for the next start
        // of Kong anyway.
        self.ledger.rollback_due = !self.ledger.next_start.is_awaited();
        self.give_up(&change.plugins, Code::parse("RELOAD_UNPROVEN"));
    }

    fn reload(&mut self, machine: &mut Machine, env: &mut Environment<'_>) {
        let before = machine.kong.loaded.clone();
        if machine.reload(&plugins_in_use(env.entities)) {
            env.events.push(AgentEvent::Reloaded(Reload {
                before,
                after: machine.kong.loaded.clone(),
                proven: self.ledger.proven.clone(),
                spec: self.ledger.spec.clone().map(Box::new),
            }));
        }
    }

    fn finish_rollback(&mut self, change: &Change, env: &mut Environment<'_>) {
        env.events.push(AgentEvent::RolledBack);
        self.ledger.rollback_due = false;
        self.give_up(&change.plugins, Code::parse("RELOAD_UNPROVEN"));
    }

    fn record_proof(&mut self, change: Change) {
        self.ledger.proven = change.wanted;
        // Kong runs the plugins, so none of them waits for its next start any more.
        self.ledger.next_start.confirm();
        for (plugin, grant) in &change.plugins {
            self.ledger.attempts.succeed(plugin, *grant);
        }
    }

    fn retry_later(&mut self, change: &Change, code: Code, now: Timestamp) {
        let failure = Failure::new(code, "made up");
        for (plugin, grant) in &change.plugins {
            self.ledger
                .attempts
                .retry_later(plugin, *grant, failure.clone(), now);
        }
    }

    pub(super) fn give_up(&mut self, plugins: &BTreeMap<PluginName, Grant>, code: Code) {
        self.ledger
            .attempts
            .give_up(plugins, &Failure::new(code, "made up"));
    }
}
