//! The second phase of a schedule: the faults stop, and the cluster must recover.
//!
//! Time now passes in *rounds*, in which every process works and every message arrives. A simulated
//! operator resolves what only a person can. Every operation must end, every node must match its
//! spec, and one more operation must then succeed.
//!
//! A *schedule* is the run of one seed. An *entity* is a plugin configuration in Kong, and Kong
//! neither starts nor reloads without a plugin that has entities.

use std::collections::BTreeSet;

use kctl_protocol::name::{NodeId, PluginName};
use kctl_state::desired::node_spec;
use kctl_state::state::maintenance::GroupChange;
use kctl_state::state::operation::{Operation, Phase};
use rand::RngExt as _;

use super::agent::plugins_in_use;
use super::chaos::retire_deposed_leaders;
use super::configs::config_mismatch;
use super::control::group;
use super::invariants::Violation;
use super::maintenance::{act_as_operator, change_group, release_holds};
use super::steps::make_due_requests;
use super::traffic::serve_clients;
use super::world::World;

/// More rounds than any recovery needs: pauses, retries, leases and grace periods all last less
/// than 40 seconds.
const MAX_ROUNDS: usize = 1_200;
/// Rounds between two times that the operator deletes entities which block progress.
const CLEANUP_INTERVAL: usize = 100;
/// Rounds between two times that the operator helps waiting nodes.
const OPERATOR_INTERVAL: usize = 10;
pub const ROUND_MS: u64 = 500;
const PLANS_PER_ROUND: usize = 8;
/// The index of the oldest message or proposal in its queue. Without faults, they keep their order.
const OLDEST: usize = 0;
/// A random request can be impossible, such as an install of the current release.
const MAX_REQUEST_ATTEMPTS: usize = 100;
/// The chance of an abort in each round, before and after a removal's point of no return.
const ABORT_CHANCE: f64 = 0.01;
const LATE_ABORT_CHANCE: f64 = 0.3;

impl World {
    /// Ends all faults and waits for the cluster to converge. Users still abort removals meanwhile.
    pub fn recover(&mut self) -> Result<(), Violation> {
        self.chaos = false;
        self.partitions.clear();
        retire_deposed_leaders(self);
        self.nodes
            .values_mut()
            .for_each(|node| node.machine.broken.clear());
        release_holds(self, self.leader);
        self.users_abort = true;
        let converged = self.converge();
        self.users_abort = false;
        converged
    }

    /// Runs until every operation has ended and every node matches its spec.
    pub fn converge(&mut self) -> Result<(), Violation> {
        for round in 1..=MAX_ROUNDS {
            // Abort most often when it is too late, because the cluster must then refuse.
            let is_too_late = self
                .cluster
                .live_operations()
                .any(Operation::is_past_point_of_no_return);
            let abort_chance = if is_too_late {
                LATE_ABORT_CHANCE
            } else {
                ABORT_CHANCE
            };
            if self.users_abort && self.rng.random_bool(abort_chance) {
                self.abort(self.leader);
            }

            let did_work = self.run_round()?;
            if !did_work && self.cluster.live_operations().next().is_none() && self.is_settled() {
                return self.check_members_agree();
            }

            if round.is_multiple_of(OPERATOR_INTERVAL) {
                act_as_operator(self);
            }
            if round.is_multiple_of(CLEANUP_INTERVAL) {
                self.delete_blocking_entities();
            }
        }
        Err(Violation::new("converges", self.describe_stall()))
    }

    /// Deletes the entities that keep operations or nodes from making progress.
    fn delete_blocking_entities(&mut self) {
        let mut plugins = plugins_in_use(&self.entities);
        plugins.retain(|plugin| self.has_blocking_entities(plugin));

        let heals_drift = self
            .cluster
            .groups
            .get(&group())
            .is_some_and(|group| group.configs.heal);
        if heals_drift && !plugins.is_empty() {
            // Agents would create them again.
            let change = GroupChange::HealConfigs(false);
            change_group(self, self.leader, "drift treated in another way", change);
        }
        self.remove_by_hand(|_, plugin| plugins.contains(plugin));
    }

    /// Whether the plugin's entities may keep the cluster from converging, for any of five reasons.
    fn has_blocking_entities(&self, plugin: &PluginName) -> bool {
        // Users create entities again and again, which blocks a removal or an install's rollback.
        let has_operation = self
            .cluster
            .live_operations()
            .any(|operation| operation.plugin == *plugin);
        // A rollback that would drop a plugin waits until the plugin has no entity.
        let is_rollback_due = self
            .nodes
            .values()
            .any(|node| node.agent.ledger.rollback_due);
        // A leaving node keeps a plugin while it has entities.
        let is_node_leaving = self
            .cluster
            .nodes
            .values()
            .any(|node| node.leaving.is_some());
        // A node that joined but could not load a plugin cannot reload while that has entities.
        let has_failed = self
            .nodes
            .keys()
            .any(|id| self.has_failed_to_load(id, plugin));
        // If the group does not have the plugin, its entities keep every Kong from starting.
        let is_installed = self
            .cluster
            .groups
            .get(&group())
            .is_some_and(|group| group.plugins.contains_key(plugin));
        has_operation || is_rollback_due || is_node_leaving || has_failed || !is_installed
    }

    fn has_failed_to_load(&self, id: &NodeId, plugin: &PluginName) -> bool {
        let attempts = &self.nodes[id].agent.ledger.attempts;
        let spec = node_spec(&self.cluster, id).plugins.remove(plugin);
        spec.is_some_and(|spec| attempts.failure(plugin, spec.grant).is_some())
    }

    /// Describes everything that is still open, for the message of a failed run.
    fn describe_stall(&self) -> String {
        let live: Vec<_> = self
            .cluster
            .live_operations()
            .map(|operation| {
                (
                    operation.id.clone(),
                    operation.kind,
                    operation.phase,
                    operation.cursor,
                )
            })
            .collect();
        let mismatches: Vec<_> = self
            .nodes
            .keys()
            .filter_map(|node| self.spec_mismatch(node))
            .collect();
        let waiting = &self.members[self.leader].waiting;
        let node_reasons = self.members[self.leader].inventory.with_fleet(|fleet| {
            let mut reasons = Vec::new();
            for (node, report) in fleet.reports.iter() {
                for (plugin, status) in report.status.plugins.iter() {
                    if let Some(failure) = status.waiting.as_ref().or(status.failure.as_ref()) {
                        reasons.push(format!("{node} {plugin} {}", failure.code));
                    }
                }
            }
            reasons
        });
        let down_nodes = self
            .nodes
            .iter()
            .filter(|(_, node)| !node.machine.kong.is_up)
            .map(|(id, node)| format!("{id}: {:?}", node.machine));
        let down_nodes: Vec<_> = down_nodes.collect();
        format!(
            "{:?}, live {live:?}, waiting on {waiting:?}, nodes wait {node_reasons:?}, \
             {mismatches:?}, down {down_nodes:?}",
            config_mismatch(self)
        )
    }

    fn is_settled(&self) -> bool {
        let mut groups = self.cluster.groups.values();
        self.proposals.is_empty()
            && groups.all(|group| group.changes.iter().all(|own| own.next_step().is_none()))
            && config_mismatch(self).is_none()
            && self.cluster.nodes.len() == self.nodes.len()
            && self.nodes.keys().all(|id| self.is_node_settled(id))
    }

    /// Whether the node matches its latest spec. It must not be on hold for maintenance, be leaving
    /// the cluster, or be a pod that has yet to arrive.
    fn is_node_settled(&self, id: &NodeId) -> bool {
        let record = self.cluster.nodes.get(id);
        record.is_some_and(|record| record.hold.is_none() && record.is_staying())
            && !self.is_awaited(id)
            && self.has_current_spec(id)
            && self.spec_mismatch(id).is_none()
    }

    pub fn has_current_spec(&self, id: &NodeId) -> bool {
        let process = self.nodes[id].agent.process.as_ref();
        process
            .and_then(|process| process.ledger.spec.as_ref())
            .is_some_and(|spec| spec.plugins == node_spec(&self.cluster, id).plugins)
    }

    /// Lets all agents and members do their work and receive their messages. Returns whether there
    /// was any work.
    pub fn run_round(&mut self) -> Result<bool, Violation> {
        self.now = self.now.plus_ms(ROUND_MS);
        self.events += 1;
        if self.pods.are_enabled() {
            self.update_pods();
        }

        serve_clients(self);
        let agents_worked = self.run_agents()?;
        let leader_worked = self.run_control_plane()?;
        Ok(agents_worked || leader_worked)
    }

    /// Delivers the agents' messages, lets the leader work, and delivers its answers. Returns whether
    /// it committed anything.
    pub fn run_control_plane(&mut self) -> Result<bool, Violation> {
        self.deliver_all_to_members();
        let leader_worked = self.run_leader()?;
        self.send_specs(self.leader);
        while !self.to_agents.is_empty() {
            self.deliver_to_agent(OLDEST);
            self.events += 1;
        }
        Ok(leader_worked)
    }

    /// Starts stopped Kongs, connects the agents and lets them work. Returns whether any had work.
    fn run_agents(&mut self) -> Result<bool, Violation> {
        let mut did_work = false;
        let used = plugins_in_use(&self.entities);
        let ids: Vec<_> = self.nodes.keys().cloned().collect();
        for id in &ids {
            self.node_mut(id).machine.end_short_requests();
            if self.now >= self.nodes[id].machine.stopped_until {
                self.start_kong_if_down(id, &used);
            }
            let is_cut_off = self.partitions.contains(&(id.clone(), self.leader));
            if self.nodes[id].session.is_none() && !is_cut_off {
                self.connect(id, self.leader);
            }
            for _ in 0..self.agent_steps_per_round {
                if !self.step_agent(id)? {
                    break;
                }
                self.events += 1;
                did_work = true;
            }
        }
        Ok(did_work)
    }

    /// Tries to start a stopped Kong. `in_use` are the plugins that have entities.
    fn start_kong_if_down(&mut self, id: &NodeId, in_use: &BTreeSet<PluginName>) {
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        if !node.machine.kong.is_up {
            node.machine.start(in_use);
        }

        // The start fails if the node lacks one of those plugins. The boot gate, a command that
        // runs before Kong, installs them. It needs the spec, which only a connected and accepted
        // agent gets.
        let can_get_spec = node.session.is_some() && !node.machine.is_unaccepted;
        if !node.machine.kong.is_up && can_get_spec {
            node.pass_boot_gate(&node_spec(&self.cluster, id));
            node.machine.start(in_use);
        }
    }

    fn deliver_all_to_members(&mut self) {
        let sessions: Vec<_> = self.streams.keys().copied().collect();
        for session in sessions {
            while self
                .streams
                .get(&session)
                .is_some_and(|stream| !stream.blocked && !stream.queue.is_empty())
            {
                self.deliver_to_member(session);
                self.events += 1;
            }
        }
    }

    /// Commits proposals and plans new ones. Returns whether anything was committed.
    fn run_leader(&mut self) -> Result<bool, Violation> {
        let mut did_work = false;
        for _ in 0..PLANS_PER_ROUND {
            while !self.proposals.is_empty() {
                self.commit(OLDEST)?;
                did_work = true;
            }
            let has_proposed = self.plan(self.leader)?;
            if !make_due_requests(self)? && !has_proposed {
                break;
            }
        }
        if self.pods.are_enabled() {
            let leader = &self.members[self.leader];
            leader
                .inventory
                .prune(&leader.state, leader.clock(self.now));
        }
        Ok(did_work)
    }

    /// Runs one more operation without faults, which must succeed.
    pub fn check_still_works(&mut self) -> Result<(), Violation> {
        if !self.nodes.values().any(|node| node.machine.has_admin_api) {
            // The last node with an Admin API left at the very end.
            self.join_with_admin_api();
            self.converge()?;
        }
        self.delete_entities_of_missing_plugins();

        let id = (0..MAX_REQUEST_ATTEMPTS).find_map(|_| self.request(self.leader));
        let Some(id) = id else {
            return Err(Violation::new("serves", "no request was possible".into()));
        };
        self.commit(OLDEST)?;
        self.converge()?;

        let operation = self.cluster.operations.get(&id);
        let phase = operation.map(|operation| operation.phase);
        if phase == Some(Phase::Succeeded) {
            return Ok(());
        }
        Err(Violation::new(
            "serves",
            format!(
                "{id} ended as {phase:?}: {:?}",
                operation.map(|operation| &operation.error)
            ),
        ))
    }

    /// Deletes entities of plugins that some node does not run, because such a node accepts no
    /// change. It could not load the plugin when it joined, or the plugin was not installed on it.
    fn delete_entities_of_missing_plugins(&mut self) {
        let mut plugins = plugins_in_use(&self.entities);
        plugins.retain(|plugin| {
            self.nodes
                .values()
                .any(|node| !node.machine.kong.loaded.contains_key(plugin))
        });
        self.remove_by_hand(|_, plugin| plugins.contains(plugin));
    }
}
