//! After the faults every operation must end, every node must match its spec, and the cluster must keep working.

use kctl_control_plane::desired::node_spec;
use kctl_control_plane::state::maintenance::GroupChange;
use kctl_control_plane::state::operation::{Operation, Phase};
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::spec::PluginSpec;
use rand::RngExt as _;

use super::agent::in_use;
use super::control::group;
use super::laws::Law;
use super::world::World;

/// More rounds than any recovery needs: pauses, retries, leases and grace periods are all below 40 s.
const ROUNDS: usize = 1_200;
/// An operator looks at waiting operations once in so many rounds.
const PATIENCE: usize = 100;
/// A person looks at waiting nodes once in so many rounds.
const ATTENTION: usize = 10;
const ROUND_MS: u64 = 500;

impl World {
    pub fn heal(&mut self) -> Result<(), Law> {
        self.chaos = false;
        self.cut.clear();
        for (n, member) in self.members.iter_mut().enumerate() {
            if n != self.leader {
                member.step_down();
            }
        }
        self.close_unserved();
        self.nodes
            .values_mut()
            .for_each(|node| node.machine.broken.clear());
        self.unhold(self.leader);
        self.fickle = true;
        let converged = self.converge();
        self.fickle = false;
        converged
    }

    /// Runs until every operation has ended and every node matches its spec.
    pub fn converge(&mut self) -> Result<(), Law> {
        for round in 1..=ROUNDS {
            let late = self.truth.live_operations().any(Operation::is_past_return);
            if self.fickle && self.rng.random_bool(if late { 0.3 } else { 0.01 }) {
                self.abort(self.leader);
            }
            let busy = self.calm_round()?;
            if !busy && self.truth.live_operations().next().is_none() && self.settled() {
                return self.agree();
            }
            if round.is_multiple_of(ATTENTION) {
                self.attend();
            }
            if round.is_multiple_of(PATIENCE) {
                // Users create entities of these plugins again and again. This blocks a removal, or the rollback of an
                // install.
                let live: Vec<_> = self
                    .truth
                    .live_operations()
                    .map(|o| o.plugin.clone())
                    .collect();
                // A rollback that would drop a plugin waits until the plugin has no entity.
                let stuck = self.nodes.values().any(|n| n.agent.record.rollback_due);
                // A node that joined but could not load a plugin cannot reload either while the plugin has entities.
                let lacks = |id: &NodeId, plugin: &PluginName| {
                    let spec = node_spec(&self.truth, id).plugins.remove(plugin);
                    let failed = |p: PluginSpec| {
                        self.nodes[id]
                            .agent
                            .record
                            .attempts
                            .failure(plugin, p.grant)
                            .is_some()
                    };
                    spec.is_some_and(failed)
                };
                let frozen: Vec<_> = in_use(&self.entities)
                    .into_iter()
                    .filter(|plugin| self.nodes.keys().any(|id| lacks(id, plugin)))
                    .collect();
                // A leaving node keeps a plugin while it has entities.
                let leaving = self.truth.nodes.values().any(|n| n.leaving.is_some());
                let stuck = stuck || leaving;
                // No Kong starts while an entity exists of a plugin that no node should have. Its nodes may all be
                // gone.
                let plugins = self
                    .truth
                    .groups
                    .get(&group())
                    .map(|g| g.plugins.clone())
                    .unwrap_or_default();
                let unloadable =
                    |plugin: &PluginName| frozen.contains(plugin) || !plugins.contains_key(plugin);
                let in_the_way =
                    |plugin: &PluginName| stuck || live.contains(plugin) || unloadable(plugin);
                if self
                    .truth
                    .groups
                    .get(&group())
                    .is_some_and(|g| g.configs.heal)
                    && self.entities.values().any(in_the_way)
                {
                    // Agents would create them again.
                    let change = GroupChange::HealConfigs(false);
                    self.say_of_group(self.leader, "drift treated in another way", change);
                }
                self.remove_by_hand(|_, plugin| in_the_way(plugin));
            }
        }
        let live: Vec<_> = self
            .truth
            .live_operations()
            .map(|o| (o.id.clone(), o.kind, o.phase, o.cursor))
            .collect();
        let differs: Vec<_> = self.nodes.keys().filter_map(|n| self.differs(n)).collect();
        let waiting = &self.members[self.leader].waiting;
        let says = self.members[self.leader].inventory.with(|fleet| {
            let each = fleet
                .reports
                .iter()
                .flat_map(|(node, r)| r.status.plugins.iter().map(move |p| (node, p)));
            let why = each.filter_map(|(node, (plugin, s))| {
                Some(format!(
                    "{node} {plugin} {}",
                    s.waiting.as_ref().or(s.failure.as_ref())?.code
                ))
            });
            why.collect::<Vec<_>>()
        });
        let down = self
            .nodes
            .iter()
            .filter(|(_, n)| !n.machine.up)
            .map(|(id, n)| format!("{id}: {:?}", n.machine));
        let down: Vec<_> = down.collect();
        Err(Law::new(
            "converges",
            format!(
                "{:?}, live {live:?}, waiting on {waiting:?}, nodes wait {says:?}, {differs:?}, down {down:?}",
                self.unconfigured()
            ),
        ))
    }

    fn settled(&self) -> bool {
        let known = |id: &NodeId| {
            let record = self.truth.nodes.get(id);
            record.is_some_and(|r| r.hold.is_none() && r.stays()) && !self.is_awaited(id)
        };
        self.proposals.is_empty()
            && self.unconfigured().is_none()
            && self.truth.nodes.len() == self.nodes.len()
            && self
                .nodes
                .keys()
                .all(|n| known(n) && self.follows(n) && self.differs(n).is_none())
    }

    pub fn follows(&self, id: &NodeId) -> bool {
        let process = self.nodes[id].agent.process.as_ref();
        process
            .and_then(|p| p.record.spec.as_ref())
            .is_some_and(|s| s.plugins == node_spec(&self.truth, id).plugins)
    }

    /// Lets all agents and members do their work and receive their messages. Returns whether there was any work.
    pub fn calm_round(&mut self) -> Result<bool, Law> {
        self.now = self.now.plus_ms(ROUND_MS);
        self.events += 1;
        if self.pods.exist() {
            self.tend_pods();
        }
        let mut busy = false;
        let used = in_use(&self.entities);
        let ids: Vec<_> = self.nodes.keys().cloned().collect();
        for id in &ids {
            if let Some(node) = self.nodes.get_mut(id) {
                node.machine.end_short_requests();
                if !node.machine.up {
                    node.machine.start(&used);
                }
                if !node.machine.up && node.session.is_some() && !node.machine.is_strange {
                    // A Kong in a group with entities cannot start without their plugins. A rejected agent does not
                    // learn which these are.
                    node.boot_gate(&node_spec(&self.truth, id));
                    node.machine.start(&used);
                }
            }
            if self.nodes[id].session.is_none() {
                self.connect(id, self.leader);
            }
            for _ in 0..16 {
                if !self.step_agent(id)? {
                    break;
                }
                self.events += 1;
                busy = true;
            }
        }
        let sessions: Vec<_> = self.streams.keys().copied().collect();
        for session in sessions {
            while self
                .streams
                .get(&session)
                .is_some_and(|s| !s.blocked && !s.queue.is_empty())
            {
                self.deliver_up(session);
                self.events += 1;
            }
        }
        for _ in 0..8 {
            while !self.proposals.is_empty() {
                self.commit(0)?;
                busy = true;
            }
            if !self.plan(self.leader)? {
                break;
            }
        }
        if self.pods.exist() {
            let leader = &self.members[self.leader];
            leader
                .inventory
                .prune(&leader.state, leader.clock(self.now));
        }
        self.serve(self.leader);
        while !self.down.is_empty() {
            self.deliver_down(0, false);
            self.events += 1;
        }
        Ok(busy)
    }

    /// Runs one more operation without faults, which must succeed.
    pub fn serve_again(&mut self) -> Result<(), Law> {
        if !self.nodes.values().any(|n| n.machine.admin) {
            // The last node with an Admin API left at the very end.
            self.join_as(true);
            self.converge()?;
        }
        self.thaw();
        let mut id = None;
        for _ in 0..100 {
            id = self.request(self.leader);
            if id.is_some() {
                break;
            }
        }
        let Some(id) = id else {
            return Err(Law::new("serves", "no request was possible".into()));
        };
        self.commit(0)?;
        self.converge()?;
        let phase = self.truth.operations.get(&id).map(|o| o.phase);
        if phase == Some(Phase::Succeeded) {
            return Ok(());
        }
        Err(Law::new(
            "serves",
            format!(
                "{id} ended as {phase:?}: {:?}",
                self.truth.operations.get(&id).map(|o| &o.error)
            ),
        ))
    }

    /// Deletes entities of plugins that some node does not run, because such a node accepts no change. It could not
    /// load the plugin when it joined, or the plugin was not installed on it.
    fn thaw(&mut self) {
        let runs_everywhere = |p: &PluginName| {
            self.nodes
                .values()
                .all(|n| n.machine.loaded.contains_key(p))
        };
        let frozen: Vec<_> = in_use(&self.entities)
            .into_iter()
            .filter(|p| !runs_everywhere(p))
            .collect();
        self.remove_by_hand(|_, plugin| frozen.contains(plugin));
    }
}
