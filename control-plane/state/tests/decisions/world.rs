//! The fixture of most tests: one group of model agents around the real admission, `apply`,
//! `node_spec` and `plan`.
//!
//! The nodes are `n0`, `n1`, …, and every third one has no Admin API. The only plugin is `golden`,
//! and an *entity* is one of its configurations in Kong. In each *round*, every agent takes one
//! small step and reports, and then the leader plans. Each command is checked against the
//! invariants.
//!
//! A typical test
//!
//! 1. requests a change ([`requests`]), such as [`World::install`],
//! 2. injects faults ([`faults`]) and lets rounds pass with [`World::run`] or [`World::run_until`],
//! 3. calls [`World::finish`], which ends the faults and runs the operation to its end, and
//! 4. checks the nodes ([`assertions`]).

#[path = "world/agent.rs"]
mod agent;
#[path = "world/assertions.rs"]
pub mod assertions;
#[path = "world/faults.rs"]
mod faults;
#[path = "world/requests.rs"]
mod requests;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::Fleet;
use kctl_rollout::lease::LEASE_MS;
use kctl_rollout::waiting::WaitingOn;
use kctl_state::desired::node_spec;
use kctl_state::state::history::HistoryEntry;
use kctl_state::state::model::{Node, NodeFacts};
use kctl_state::state::operation::{Operation, Phase, Policy, StepKind, StepPhase};
use kctl_state::state::{ClusterState, Command, LogStamp, apply, invariants};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::admission::PLUGIN;
use crate::people::continue_if_paused;
use crate::world::assertions::{
    assert_audited, assert_files_kept, assert_leader_is_idle, assert_ready_for_entities,
};
use agent::{Agent, Vault};

pub use agent::Route;
pub use faults::{AdminApi, Fault};
pub use requests::module_conflict;

const ROUND_MS: u64 = 250;
/// A condition that takes more rounds than this counts as never met.
const MAX_ROUNDS: usize = 2_000;
/// The same for a whole operation.
pub const MAX_OPERATION_ROUNDS: usize = 6_000;
/// Enough rounds for a node to reach its desired state outside of an operation.
const CATCH_UP_ROUNDS: usize = 100;
/// How often the leader plans in one round, unless it runs out of commands first.
const PLANS_PER_ROUND: usize = 8;
/// On a lossy network: how often an agent misses a whole round, and how often a spec or a report.
const MISSED_ROUND_RATE: f64 = 0.2;
const LOST_MESSAGE_RATE: f64 = 0.3;

/// Whether agents miss rounds, specs and reports at random.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Network {
    Reliable,
    Lossy,
}

pub struct World {
    pub(crate) state: ClusterState,
    pub(crate) fleet: Fleet,
    agents: BTreeMap<NodeId, Agent>,
    /// The ids of the entities that Kong has.
    pub entities: BTreeSet<String>,
    /// The saved copies of deleted entities.
    vault: Vault,
    /// Entities that people deleted by hand.
    deleted_by_hand: BTreeSet<String>,
    entities_created: u32,
    pub(crate) now: Timestamp,
    /// The log index of the latest command.
    index: u64,
    pub(crate) rng: SmallRng,
    pub(crate) seed: u64,
    /// The newest operation.
    pub(crate) current: OperationId,
    waiting: Vec<WaitingOn>,
    /// How many nodes were reinstalled, which gives each a new nonce.
    installations: u32,
    nodes_joined: usize,
    pub(crate) injected_faults: Vec<Fault>,
    /// For each entry, the next node that acts in a step of this kind fails once.
    pub(crate) pending_failures: Vec<StepKind>,
    /// Every command is proposed twice, and agents act twice.
    pub(crate) twice: bool,
    /// Method of the next install.
    pub method: Method,
    /// Policy of the next operation; see [`crate::admission::Request::policy`].
    pub policy: Policy,
    /// Whether the next upgrades are rehearsed.
    rehearses: bool,
}

fn plugin() -> PluginName {
    PluginName::parse(PLUGIN).unwrap()
}

pub fn group() -> GroupName {
    GroupName::parse("default").unwrap()
}

pub fn node(n: usize) -> NodeId {
    NodeId::parse(&format!("n{n}")).unwrap()
}

/// The position of a command that is alone in its log entry.
pub fn log_stamp(index: u64, proposed_at: Timestamp) -> LogStamp {
    LogStamp {
        index,
        offset: 0,
        proposed_at,
    }
}

/// The command with which an agent registers as `record` describes it.
pub fn registration(node: &NodeId, record: Node) -> Command {
    Command::RegisterNode {
        node: node.clone(),
        group: record.group,
        nonce: record.nonce,
        boot: record.boot,
        facts: record.facts,
    }
}

impl World {
    /// A group of so many `nodes`, without the plugin. `seed` decides all random faults.
    pub fn new(seed: u64, nodes: usize) -> Self {
        let mut world = Self {
            state: ClusterState::default(),
            fleet: Fleet::default(),
            agents: BTreeMap::new(),
            entities: BTreeSet::new(),
            vault: Vault::default(),
            deleted_by_hand: BTreeSet::new(),
            entities_created: 0,
            now: Timestamp(1_000_000),
            index: 0,
            rng: SmallRng::seed_from_u64(seed),
            seed,
            current: OperationId::default(),
            waiting: Vec::new(),
            installations: 0,
            nodes_joined: 0,
            injected_faults: Vec::new(),
            pending_failures: Vec::new(),
            twice: false,
            method: Method::Store,
            policy: Policy::default(),
            rehearses: false,
        };
        for _ in 0..nodes {
            world.join();
        }
        world
    }

    /// Adds a node with the next free number.
    pub fn join(&mut self) {
        let id = node(self.nodes_joined);
        let facts = NodeFacts {
            has_admin_api: self.nodes_joined % 3 != 2,
            datastore: "d".into(),
            propagation_ms: 3_000,
            other_format: None,
        };
        self.nodes_joined += 1;
        self.agents.insert(id.clone(), Agent::default());
        self.propose(Command::RegisterNode {
            node: id,
            group: group(),
            nonce: "n".into(),
            boot: 1,
            facts,
        });
    }

    /// A node of another group that uses the same database.
    pub fn join_another_group(&mut self) {
        let facts = NodeFacts {
            has_admin_api: true,
            datastore: "d".into(),
            propagation_ms: 0,
            other_format: None,
        };
        let node = NodeId::parse("outsider").unwrap();
        let group = GroupName::parse("other").unwrap();
        assert!(self.propose(Command::RegisterNode {
            node,
            group,
            nonce: "n".into(),
            boot: 1,
            facts
        }));
    }

    /// Returns whether the command was accepted.
    fn propose(&mut self, command: Command) -> bool {
        self.try_propose(command).is_ok()
    }

    /// Applies the command and checks the invariants. Returns the code if the command is rejected.
    pub(crate) fn try_propose(&mut self, command: Command) -> Result<(), String> {
        self.index += 1;
        let at = log_stamp(self.index, self.now);
        let before = self.state.clone();
        let outcome = apply(&mut self.state, at, command.clone());
        match &outcome {
            Err(rejection) => {
                assert_eq!(
                    before, self.state,
                    "seed {}: {rejection} changed the state",
                    self.seed
                )
            }
            Ok(_) => {
                assert_audited(self, &before, at, &command);
                // Replay of the same command on the same state gives the same state.
                let mut replayed = before;
                apply(&mut replayed, at, command).unwrap();
                assert_eq!(replayed, self.state, "seed {}", self.seed);
            }
        }
        let violations = invariants::check(&self.state);
        assert!(violations.is_empty(), "seed {}: {violations:?}", self.seed);
        outcome
            .map(drop)
            .map_err(|rejection| rejection.code.to_string())
    }

    pub fn history(&self) -> &[HistoryEntry] {
        self.state.groups[&group()]
            .history
            .get(&plugin())
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    pub fn operation(&self) -> &Operation {
        &self.state.operations[&self.current]
    }

    pub fn phase(&self) -> Phase {
        self.operation().phase
    }

    /// The error of the current operation, which must have one.
    #[track_caller]
    pub fn error(&self) -> Failure {
        self.operation().error.clone().unwrap()
    }

    pub fn waiting(&self) -> &[WaitingOn] {
        &self.waiting
    }

    /// Whether the current operation waits for `reason`.
    pub fn is_waiting_for(&self, reason: &str) -> bool {
        self.waiting
            .iter()
            .any(|wait| wait.reason.as_str() == reason)
    }

    /// Runs rounds until the condition holds, and panics if it never does. `description` names it
    /// in the panic.
    #[track_caller]
    pub fn run_until(&mut self, description: &str, mut condition: impl FnMut(&Self) -> bool) {
        for _ in 0..MAX_ROUNDS {
            if condition(self) {
                return;
            }
            self.run(1);
        }
        panic!(
            "never {description}: {:?} {:#?}",
            self.waiting,
            self.operation()
        );
    }

    /// The conditions of all nodes: node and code.
    pub fn conditions(&self) -> BTreeSet<(String, String)> {
        let sources = self.sources();
        let views = sources.node_ids().into_iter().map(|id| sources.node(&id));
        views
            .flat_map(|view| {
                view.conditions
                    .into_iter()
                    .map(move |condition| (view.id.clone(), condition.code))
            })
            .collect()
    }

    pub fn entity_count(&self) -> usize {
        self.entities.len()
    }

    /// Switches off the machines of decommissioned nodes.
    fn drop_decommissioned_agents(&mut self) {
        self.agents
            .retain(|node, _| self.state.nodes.contains_key(node));
        self.fleet
            .reports
            .retain(|node, _| self.state.nodes.contains_key(node));
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.agents.keys().cloned().collect()
    }

    /// Whether the node's Kong runs the plugin.
    pub fn has_loaded(&self, n: usize) -> bool {
        self.agents[&node(n)].loaded.is_some()
    }

    pub fn count_loaded(&self) -> usize {
        self.agents
            .values()
            .filter(|agent| agent.loaded.is_some())
            .count()
    }

    /// Lets rounds of [`ROUND_MS`] pass on a reliable network.
    pub fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.run_round(Network::Reliable);
        }
    }

    /// Lets rounds pass before the first operation, so that the traffic has a past.
    pub fn serve_clients(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.now = self.now.plus_ms(ROUND_MS);
            for agent in self.agents.values_mut() {
                agent.record_traffic(self.now);
            }
        }
    }

    /// Runs a removal until its first wave has dropped the plugin.
    #[track_caller]
    pub fn run_until_first_wave_disabled(&mut self) {
        self.run_until("past the first wave", |world| {
            world
                .operation()
                .steps_of(StepKind::Disable)
                .any(|wave| wave.phase == StepPhase::Done)
        });
    }

    /// Ends the agents' faults, and then calls [`Self::finish_despite_faults`].
    pub fn finish(&mut self) {
        for agent in self.agents.values_mut() {
            agent.frozen = false;
            agent.broken = false;
            agent.unready = false;
            agent.lost = false;
        }
        self.finish_despite_faults();
    }

    /// Runs the operation to its end, and does whatever it needs from a person. Afterwards `plan`
    /// must have nothing left to propose.
    pub fn finish_despite_faults(&mut self) {
        for _ in 0..MAX_OPERATION_ROUNDS {
            if self.phase().has_ended() {
                break;
            }
            // A removal that waits because entities keep being re-created continues once they are
            // deleted by hand.
            if self.is_waiting_for("ENTITY_RECREATED") {
                self.delete_entities();
            }
            continue_if_paused(self);
            self.run(1);
        }
        // A node that a removal skipped still has the plugin (a *leftover*). It keeps it while
        // entities exist, so delete those by hand.
        if self
            .state
            .groups
            .values()
            .any(|group| !group.leftovers.is_empty())
        {
            self.delete_entities();
        }

        // Let the nodes catch up that the operation went on without.
        self.run(CATCH_UP_ROUNDS);
        if self.phase().has_ended() {
            assert_leader_is_idle(self);
        }
    }

    fn run_round(&mut self, network: Network) {
        self.now = self.now.plus_ms(ROUND_MS);
        for node in self.nodes() {
            if !self.agents[&node].frozen && !self.is_dropped(network, MISSED_ROUND_RATE) {
                self.run_agent(node, network);
            }
        }
        self.run_leader();
    }

    fn is_dropped(&mut self, network: Network, probability: f64) -> bool {
        network == Network::Lossy && self.rng.random_bool(probability)
    }

    /// The node's agent receives its spec, acts and reports.
    fn run_agent(&mut self, node: NodeId, network: Network) {
        let mut agent = self.agents.remove(&node).unwrap();
        if !self.is_dropped(network, LOST_MESSAGE_RATE) {
            agent.receive(node_spec(&self.state, &node));
        }
        // A grant identifies the leader's request that the agent is working on.
        if let Some(grant) = self.take_pending_failure(&node, &agent) {
            agent
                .failures
                .insert(grant, Failure::new(Code::parse("INJECTED"), "once"));
        }

        let entities_before = self.entities.len();
        let is_plugin_in_use = entities_before > 0;
        let repetitions = if self.twice { 2 } else { 1 };
        for _ in 0..repetitions {
            agent.step(&mut self.entities, &mut self.vault, is_plugin_in_use);
        }
        assert_files_kept(self, &node, &agent);
        if self.entities.len() > entities_before {
            assert_ready_for_entities(self, &node, &agent);
        }

        if !self.is_dropped(network, LOST_MESSAGE_RATE) {
            self.report(&node, &mut agent);
        }
        self.agents.insert(node, agent);
    }

    fn run_leader(&mut self) {
        for _ in 0..PLANS_PER_ROUND {
            let plan = kctl_rollout::plan(&self.state, &self.fleet, self.now);
            self.waiting = plan.report.get(&self.current).cloned().unwrap_or_default();
            if plan.commands.is_empty() {
                return;
            }
            for command in plan.commands {
                assert_eq!(
                    self.try_propose(command.clone()),
                    Ok(()),
                    "seed {}: the leader's own plan was rejected: {command:?}, {:?}",
                    self.seed,
                    self.operation()
                );
                if self.twice {
                    // The repeated command is rejected or harmless.
                    self.propose(command);
                }
            }
            self.drop_decommissioned_agents();
        }
    }

    /// Stores the agent's status in the fleet, as the leader's inventory does.
    fn report(&mut self, node: &NodeId, agent: &mut Agent) {
        let now = self.now;
        agent.record_traffic(now);
        agent.route_watch = self.current.to_string();
        let status = agent.status();

        let report = self.fleet.reports.entry(node.clone()).or_default();
        report.set_status(status, now);
        report.boot = 1;
        report.last_seen = now;
        report.lease_until = now.plus_ms(LEASE_MS);
    }
}
