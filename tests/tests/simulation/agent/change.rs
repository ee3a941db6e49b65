//! A simulated agent's change of Kong, one step at a time: write kong.conf, prepare, reload,
//! verify.
//!
//! If the verification fails, the agent takes the same steps back to the plugins that it verified
//! last. These are the steps of the product's gateway, and the agent can be killed between any two.

use std::collections::{BTreeMap, BTreeSet};

use kctl_node_agent::gateway::WantedPlugins;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, Grant};
use kctl_shared::time::Timestamp;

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
        let in_use = plugins_in_use(env.entities);
        let former_plugins = self.rollback_target();
        change.next_step = match change.next_step {
            ChangeStep::Write => {
                if machine.matches(&change.wanted) {
                    self.record_proof(change);
                    return None;
                }
                if !machine.is_up {
                    self.retry_later(&change, Code::KONG_DOWN, env.now);
                    return None;
                }
                let mut new_conf = machine.conf.clone();
                new_conf.edit(&change.wanted);
                // Kong would refuse a list without a plugin that still has entities.
                if machine.has_admin_api && !in_use.is_subset(&new_conf.listed) {
                    self.retry_later(&change, Code::IN_USE_NOT_ENABLED, env.now);
                    return None;
                }
                machine.conf = new_conf;
                ChangeStep::Prepare
            }
            ChangeStep::Prepare => {
                machine.prepared = machine.conf.clone();
                ChangeStep::Reload
            }
            ChangeStep::Reload if machine.matches(&change.wanted) => ChangeStep::Prove,
            ChangeStep::Reload if !machine.is_up => {
                // No reload was sent, so restoring the files is enough.
                machine.conf.edit(&former_plugins);
                machine.prepared = machine.conf.clone();
                self.retry_later(&change, Code::KONG_DOWN, env.now);
                return None;
            }
            ChangeStep::Reload => {
                self.reload(machine, &in_use, env);
                ChangeStep::Prove
            }
            ChangeStep::Prove if machine.matches(&change.wanted) && !change.should_fail => {
                self.record_proof(change);
                return None;
            }
            ChangeStep::Prove => ChangeStep::RollbackWrite,
            ChangeStep::RollbackWrite => {
                if machine.matches(&former_plugins) {
                    env.events.push(AgentEvent::RolledBack);
                    return self.finish_rollback(&change);
                }
                machine.conf.edit(&former_plugins);
                ChangeStep::RollbackPrepare
            }
            ChangeStep::RollbackPrepare => {
                machine.prepared = machine.conf.clone();
                ChangeStep::RollbackReload
            }
            ChangeStep::RollbackReload => {
                let would_be_refused =
                    machine.has_admin_api && !in_use.is_subset(&machine.prepared.listed);
                if !would_be_refused && machine.is_up {
                    self.reload(machine, &in_use, env);
                }
                if machine.matches(&former_plugins) {
                    env.events.push(AgentEvent::RolledBack);
                    return self.finish_rollback(&change);
                }
                // The rollback did not take effect. It stays due, unless the node waits for the
                // next start of Kong anyway.
                self.ledger.rollback_due = !self.ledger.next_start.is_awaited();
                self.give_up(&change.plugins, Code::parse("RELOAD_UNPROVEN"));
                return None;
            }
        };
        Some(change)
    }

    fn reload(
        &mut self,
        machine: &mut Machine,
        in_use: &BTreeSet<PluginName>,
        env: &mut Environment<'_>,
    ) {
        let before = machine.loaded.clone();
        if machine.reload(in_use) {
            env.events.push(AgentEvent::Reloaded(Reload {
                before,
                after: machine.loaded.clone(),
                proven: self.ledger.proven.clone(),
                spec: self.ledger.spec.clone().map(Box::new),
            }));
        }
    }

    fn finish_rollback(&mut self, change: &Change) -> Option<Change> {
        self.ledger.rollback_due = false;
        self.give_up(&change.plugins, Code::parse("RELOAD_UNPROVEN"));
        None
    }

    fn record_proof(&mut self, change: Change) {
        self.ledger.proven = change.wanted;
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
