//! What happens to the [`World`] outside of kctl: faults of agents, Kongs and machines, changes
//! that people make in Kong, and the clients' traffic.
//!
//! A parameter `n` is the number of a node. An *entity* is a configuration of the plugin in Kong.

use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Grant, KongFacts};
use kctl_protocol::timeline::Counts;
use kctl_protocol::traffic::Watch;
use kctl_rollout::fleet::Fleet;
use kctl_state::state::maintenance::NodeChange;
use kctl_state::state::model::Node;
use kctl_state::state::operation::{OperationKind, StepKind};
use rand::RngExt as _;

use super::agent::{Agent, Answers};
use super::{Network, World, node, registration};

/// Each kind of fault is drawn once in this many rounds, on average.
const ROUNDS_PER_FAULT: i32 = 60;
/// These two faults are rarer: once drawn, they happen only with this chance.
const BROKEN_KONG_CHANCE: f64 = 0.2;
const NEW_ENTITY_CHANCE: f64 = 0.3;

/// The faults that [`World::run_chaos`] injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    FreezeOrThaw,
    AgentRestart,
    NewLeader,
    BrokenKong,
    NewEntity,
}

impl Fault {
    pub const ALL: [Self; 5] = [
        Self::FreezeOrThaw,
        Self::AgentRestart,
        Self::NewLeader,
        Self::BrokenKong,
        Self::NewEntity,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AdminApi {
    Present,
    Absent,
}

impl World {
    /// Runs rounds on a lossy network, and now and then injects a random [`Fault`].
    pub fn run_chaos(&mut self, rounds: usize) {
        for _ in 0..rounds {
            let n = self.random_agent();
            if let Some(fault) = self.draw_fault() {
                self.inject(fault, n);
            }
            self.run_round(Network::Lossy);
        }
    }

    /// Draws the fault of one round. Most rounds have none.
    fn draw_fault(&mut self) -> Option<Fault> {
        let is_removal = self.operation().kind == OperationKind::Remove;
        match self.rng.random_range(0..ROUNDS_PER_FAULT) {
            0 => Some(Fault::FreezeOrThaw),
            1 => Some(Fault::AgentRestart),
            2 => Some(Fault::NewLeader),
            3 if self.rng.random_bool(BROKEN_KONG_CHANCE) => Some(Fault::BrokenKong),
            // Only a Kong that still runs the plugin accepts a configuration of it.
            4 if is_removal
                && self.rng.random_bool(NEW_ENTITY_CHANCE)
                && self.count_loaded() > 0 =>
            {
                Some(Fault::NewEntity)
            }
            _ => None,
        }
    }

    fn inject(&mut self, fault: Fault, n: usize) {
        let agent = self.agent(n);
        match fault {
            Fault::FreezeOrThaw => agent.frozen = !agent.frozen,
            Fault::AgentRestart => {
                agent.spec = None;
                agent.task = None;
            }
            Fault::NewLeader => {
                // A new leader has no reports of the agents yet.
                self.fleet = Fleet {
                    leader_since: self.now,
                    ..Fleet::default()
                };
            }
            Fault::BrokenKong => agent.broken = true,
            Fault::NewEntity => self.create_entity(),
        }
        self.injected_faults.push(fault);
    }

    /// Stops the node's agent, so that it neither acts nor reports.
    pub fn freeze(&mut self, n: usize) {
        self.agent(n).frozen = true;
    }

    pub fn thaw(&mut self, n: usize) {
        self.agent(n).frozen = false;
    }

    /// Makes the node's Kong fail to load any release.
    pub fn break_node(&mut self, n: usize) {
        self.agent(n).broken = true;
    }

    pub fn repair_node(&mut self, n: usize) {
        self.agent(n).broken = false;
    }

    pub fn make_unready(&mut self, n: usize) {
        self.agent(n).unready = true;
    }

    pub fn make_ready(&mut self, n: usize) {
        self.agent(n).unready = false;
    }

    pub fn cut_database(&mut self) {
        self.agents
            .values_mut()
            .for_each(|agent| agent.lacks_database = true);
    }

    pub fn restore_database(&mut self) {
        self.agents
            .values_mut()
            .for_each(|agent| agent.lacks_database = false);
    }

    /// Makes the next node that acts in a step of this kind fail once.
    pub fn fail_once_in(&mut self, kind: StepKind) {
        self.pending_failures.push(kind);
    }

    /// Uses up a failure from [`Self::fail_once_in`] if the node is working on a step of that kind.
    /// Returns the *grant*, which identifies the leader's order that the node then fails.
    pub(super) fn take_pending_failure(&mut self, node: &NodeId, agent: &Agent) -> Option<Grant> {
        let operation = self.state.operations.get(&self.current)?;
        let grant = agent.plugin_spec()?.grant;
        let step = operation.steps.iter().find(|step| {
            step.nodes
                .get(node)
                .is_some_and(|entry| entry.grant == Some(grant) && entry.verdict.is_none())
        })?;
        let position = self
            .pending_failures
            .iter()
            .position(|kind| *kind == step.kind)?;
        self.pending_failures.remove(position);
        Some(grant)
    }

    /// Destroys the node's machine; a person attests that it is gone.
    pub fn destroy_node(&mut self, node: &NodeId) -> Result<(), String> {
        let change = NodeChange::Decommission { attested: true };
        self.change_node(node, change)?;
        self.drop_decommissioned_agents();
        Ok(())
    }

    /// Reinstalls the node's machine from scratch under the same name.
    pub fn reinstall(&mut self, node: &NodeId) {
        self.installations += 1;
        let nonce = format!("n{}", self.installations);
        let record = Node {
            nonce: nonce.clone(),
            boot: 1,
            ..self.state.nodes[node].clone()
        };
        let register = registration(node, record);

        // The new installation is rejected until a person approves it.
        assert_eq!(
            self.try_propose(register.clone()).unwrap_err(),
            "NODE_ID_IN_USE"
        );
        self.agents.insert(node.clone(), Agent::default());
        self.fleet.reports.remove(node);
        self.change_node(
            node,
            NodeChange::Readmit {
                nonce,
                boot: 1,
                since: None,
            },
        )
        .unwrap();
        assert!(self.propose(register));
    }

    /// The node reports that it has an Admin API now, or none any more.
    pub fn report_admin_api(&mut self, node: &NodeId, admin_api: AdminApi) {
        let has_admin_api = admin_api == AdminApi::Present;
        let mut record = self.state.nodes[node].clone();
        record.facts.has_admin_api = has_admin_api;
        assert!(self.propose(registration(node, record)));
    }

    /// Makes all nodes run without a datastore: their configuration is in local files.
    pub fn make_dbless(&mut self) {
        for (node, mut record) in self.state.nodes.clone() {
            record.facts.datastore.clear();
            assert!(self.propose(registration(&node, record)));
        }
    }

    pub fn set_kong_facts(&mut self, n: usize, kong: KongFacts) {
        self.agent(n).kong = Some(kong);
    }

    /// Makes the node's Kong lose the plugin, as if a person had removed it by hand.
    pub fn unload_by_hand(&mut self, n: usize) {
        let agent = self.agent(n);
        agent.loaded = None;
        agent.lost = true;
    }

    /// A person creates a configuration of the plugin in Kong.
    pub fn create_entity(&mut self) {
        self.entities_created += 1;
        self.entities.insert(format!("e{}", self.entities_created));
    }

    /// A person deletes all plugin configurations by hand.
    pub fn delete_entities(&mut self) {
        self.deleted_by_hand
            .extend(std::mem::take(&mut self.entities));
    }

    /// Deletes the routes of all entities, so that these cannot be re-created once they are
    /// deleted.
    pub fn delete_routes(&mut self) {
        self.vault
            .orphans
            .extend((1..=self.entities_created).map(|n| format!("e{n}")));
    }

    /// Sets what the node's clients get between two reports, without the plugin and with it.
    pub fn set_answers(&mut self, n: usize, without: Counts, with: Counts) {
        self.agent(n).answers = Some(Answers {
            without_plugin: without,
            with_plugin: with,
        });
    }

    /// Makes a node with answers count the plugin's routes apart.
    pub fn set_routes(&mut self, n: usize, routes: &[super::Route]) {
        self.agent(n).routes = routes.to_vec();
    }

    pub fn drain_for_changes(&mut self, n: usize) {
        self.agent(n).interrupts = true;
    }

    pub fn set_blind_spots(&mut self, n: usize, spots: kctl_protocol::traffic::BlindSpots) {
        self.agent(n).blind_spots = spots;
    }

    /// Sets what the node sees of traffic whenever it watches a release.
    pub fn set_watch(&mut self, n: usize, watch: Watch) {
        self.agent(n).watch = watch;
    }

    /// The number of a random existing agent.
    fn random_agent(&mut self) -> usize {
        let nth = self.rng.random_range(0..self.agents.len());
        let id = self.agents.keys().nth(nth).unwrap();
        id.as_str().trim_start_matches('n').parse().unwrap()
    }

    fn agent(&mut self, n: usize) -> &mut Agent {
        self.agents.get_mut(&node(n)).unwrap()
    }
}
