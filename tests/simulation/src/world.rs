//! The complete state of one simulated run, and the two events that the invariants check: a step of
//! an agent ([`World::step_agent`]) and a commit to the log ([`World::commit`]).
//!
//! The network, the users and the pods add their events to [`World`]. Faults and trials are
//! functions that act on it.
//!
//! A *member* is a replica of the control plane, a *pod* is an ephemeral node, and an *entity* is a
//! plugin configuration in Kong. Names such as I10 are invariants of invariants.md.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kctl_protocol::digest::Digest;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{Grant, NodeSpec, Placement, ReleaseRef};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::boot_plan::{plan, record_arranged};
use kctl_reconcile::ledger_state::LedgerState;
use kctl_state::desired::node_spec;
use kctl_state::state::{ClusterState, Command, LogStamp, apply};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::agent::{Agent, AgentEvent, Environment};
use super::configs::ConfigStore;
use super::configs::laws::check_config_write;
use super::control::{Entry, Member, Proposal, SpecUpdate, StatusReport, group, stamp_commands};
use super::invariants::{Checker, Snapshot, Violation};
use super::machine::{Machine, Workers};
use super::maintenance::{react_to_commit, take_image};
use super::network::{Envelope, Session, Stream, ToAgent};
use super::pods::{Pods, is_pod};
use super::requests::{PLUGINS, plugin};
use super::steps::StepRequest;

/// The number of control plane members.
pub const MEMBERS: usize = 3;
/// Random events add no node beyond this number.
pub const MAX_NODES: usize = 4;
const START_TIME: Timestamp = Timestamp(1_000_000);
/// Enough for a whole change of Kong.
const AGENT_STEPS_PER_ROUND: usize = 16;
/// A trace keeps about so many of the latest lines.
const TRACE_LINES: usize = 120;
/// A command in a trace is cut after so many characters.
const TRACE_WIDTH: usize = 220;
/// The share of runs that complete one request before the faults begin.
const INITIAL_REQUEST_CHANCE: f64 = 0.6;

// Chances for a new node.
const ADMIN_API_CHANCE: f64 = 0.5;
const REUSE_NAME_CHANCE: f64 = 0.5;
const LOAD_BALANCER_CHANCE: f64 = 0.3;

/// Whether a run records its last events.
#[derive(Clone, Copy, PartialEq)]
pub enum Tracing {
    Off,
    On,
}

/// A machine with its agent.
#[derive(Debug)]
pub struct Node {
    pub machine: Machine,
    pub agent: Agent,
    pub session: Option<Session>,
    pub image: Option<Box<Image>>,
    /// When the agent sent its last heartbeat.
    pub beat_at: Timestamp,
}

/// A backup of a whole node, which can be restored later.
#[derive(Debug)]
pub struct Image {
    pub ledger: LedgerState,
    pub machine: Machine,
}

impl Node {
    pub fn new(machine: Machine, agent: Agent) -> Self {
        Self {
            machine,
            agent,
            session: None,
            image: None,
            beat_at: Timestamp(0),
        }
    }

    pub fn has_session(&self, id: u64) -> bool {
        self.session.is_some_and(|session| session.id == id)
    }

    /// Installs the plugins of `spec` before Kong starts, like the product's `sync --once`. Does
    /// nothing while the agent is in the middle of a change.
    pub fn pass_boot_gate(&mut self, spec: &NodeSpec) {
        let Some(process) = self
            .agent
            .process
            .as_mut()
            .filter(|process| process.is_at_rest())
        else {
            return;
        };
        let mut wanted = plan(spec, &process.ledger, &self.machine.kong.conf.names()).wanted;
        for (name, release) in &wanted.listed {
            self.machine
                .stored
                .entry(name.clone())
                .or_default()
                .insert(release.placement());
            process.ledger.managed.insert(name.clone());
        }
        wanted.link_dir = self
            .machine
            .create_link_dir(process.reserve_link_dir_number(), &wanted);
        self.machine.kong.conf.edit(&wanted);
        self.machine.kong.prepare();
        // On a pod, the ledger also records that kong.conf has these plugins now.
        let is_ephemeral = is_pod(&spec.node);
        if is_ephemeral {
            record_arranged(&mut process.ledger, spec, &wanted, is_ephemeral);
        }
        self.agent.ledger = process.ledger.clone();
    }
}

/// The control plane, the nodes, Kong's entities and the network of one run.
pub struct World {
    pub rng: SmallRng,
    pub now: Timestamp,
    /// Whether random faults happen.
    pub chaos: bool,
    /// Users abort removals without a reason.
    pub users_abort: bool,
    /// The most steps that an agent takes in one round.
    pub agent_steps_per_round: usize,

    pub log: Vec<Entry>,
    /// The state after the whole log.
    pub cluster: ClusterState,
    pub members: Vec<Member>,
    /// The index of the real leader in `members`.
    pub leader: usize,
    pub proposals: Vec<Proposal>,

    pub nodes: BTreeMap<NodeId, Node>,
    /// Machines that are gone.
    pub lost_nodes: BTreeSet<NodeId>,
    /// Kong's plugin entities: the plugin of each id.
    pub entities: BTreeMap<String, PluginName>,
    /// Entities whose service or route was deleted. Kong does not accept them again.
    pub orphans: BTreeSet<String>,
    /// The plugin configurations that kctl manages. Some runs have none.
    pub config_store: ConfigStore,
    /// Whether users change configurations in this run.
    pub configures: bool,
    /// The seed is one of those that once violated an invariant.
    pub is_regression: bool,
    /// Configurations have a generator of their own, so that they do not shift the draws of `rng`.
    pub config_rng: SmallRng,
    pub pods: Pods,
    /// By the digest under which a change has stored them: what its steps are to do.
    pub step_requests: BTreeMap<Digest, Vec<StepRequest>>,

    /// The streams from agents to members, by session.
    pub streams: BTreeMap<u64, Stream>,
    /// The messages on their way to agents.
    pub to_agents: Vec<Envelope>,
    /// Pairs of a node and a member that cannot reach each other.
    pub partitions: BTreeSet<(NodeId, usize)>,

    pub checker: Checker,
    /// How often each kind of fault has happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// How many events have happened.
    pub events: u64,
    /// The source of unique ids.
    pub serial: u64,
    pub trace: Option<VecDeque<String>>,
}

impl World {
    /// A running cluster with two or three nodes. In most runs, it has completed one request.
    pub fn new(seed: u64, pods: Pods, tracing: Tracing) -> Result<Self, Violation> {
        let mut world = Self {
            rng: SmallRng::seed_from_u64(seed),
            now: START_TIME,
            chaos: true,
            users_abort: false,
            agent_steps_per_round: AGENT_STEPS_PER_ROUND,
            log: Vec::new(),
            cluster: ClusterState::default(),
            members: (0..MEMBERS).map(|_| Member::new()).collect(),
            leader: 0,
            proposals: Vec::new(),
            nodes: BTreeMap::new(),
            lost_nodes: BTreeSet::new(),
            entities: BTreeMap::new(),
            orphans: BTreeSet::new(),
            config_store: ConfigStore::default(),
            // Every fourth seed changes configurations.
            // The regression seeds do not, so that they still replay the runs that once failed.
            configures: seed % 4 == 3 && !super::REGRESSION_SEEDS.contains(&seed),
            is_regression: super::REGRESSION_SEEDS.contains(&seed),
            config_rng: SmallRng::seed_from_u64(!seed),
            pods,
            step_requests: BTreeMap::new(),
            streams: BTreeMap::new(),
            to_agents: Vec::new(),
            partitions: BTreeSet::new(),
            checker: Checker::default(),
            counts: BTreeMap::new(),
            events: 0,
            serial: 0,
            trace: (tracing == Tracing::On).then(VecDeque::new),
        };

        world.members[0].lead(world.now);
        for _ in 0..world.rng.random_range(2..=3) {
            world.join();
        }
        // Let the agents register and report.
        world.run_round()?;
        world.run_round()?;

        if world.rng.random_bool(INITIAL_REQUEST_CHANCE) {
            world.chaos = false;
            world.request(world.leader);
            world.converge()?;
            world.chaos = true;
        }
        let nodes: Vec<_> = world.nodes.keys().cloned().collect();
        nodes.iter().for_each(|id| take_image(&mut world, id));
        Ok(world)
    }

    pub fn node_mut(&mut self, id: &NodeId) -> &mut Node {
        self.nodes.get_mut(id).unwrap()
    }

    /// Counts a fault, and adds it to the trace.
    pub fn count(&mut self, label: &'static str) {
        *self.counts.entry(label).or_default() += 1;
        self.add_trace(|| format!("fault: {label}"));
    }

    pub fn add_trace(&mut self, message: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            if trace.len() > TRACE_LINES {
                trace.pop_front();
            }
            trace.push_back(format!(
                "{:>6} {} {}",
                self.events,
                self.now.since(START_TIME),
                message()
            ));
        }
    }

    pub fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Adds a new node.
    pub fn join(&mut self) {
        // The first node has an Admin API, because nothing can be done with entities without one.
        let has_admin_api = self.nodes.is_empty() || self.rng.random_bool(ADMIN_API_CHANCE);
        self.join_as(has_admin_api);
    }

    pub fn join_with_admin_api(&mut self) {
        self.join_as(true);
    }

    fn join_as(&mut self, has_admin_api: bool) {
        if self.try_join_as_pod(has_admin_api) {
            return;
        }
        let number = self.nodes.keys().filter(|id| !is_pod(id)).count() + self.lost_nodes.len();
        let mut id = NodeId::parse(&format!("n{number}")).unwrap();
        if self.rng.random_bool(REUSE_NAME_CHANCE)
            && let Some(former) = self.lost_nodes.pop_first()
        {
            self.count("new machine under a former name");
            id = former;
        }
        let agent = Agent::new(&id, self.next_serial());
        let mut machine = Machine::new(has_admin_api);
        machine.drains = self.rng.random_bool(LOAD_BALANCER_CHANCE);
        machine.is_unaccepted = self.cluster.nodes.contains_key(&id);
        let node = Node::new(machine, agent);
        self.add_trace(|| format!("{id} joins, Admin API: {has_admin_api}"));
        self.nodes.insert(id, node);
    }

    /// What the invariants see. It takes single fields, so that `checker` stays borrowable.
    pub fn snapshot<'a>(
        cluster: &'a ClusterState,
        nodes: &'a BTreeMap<NodeId, Node>,
        entities: &'a BTreeMap<String, PluginName>,
    ) -> Snapshot<'a> {
        Snapshot {
            cluster,
            machines: nodes.iter().map(|(id, node)| (id, &node.machine)).collect(),
            entities,
        }
    }

    /// An agent asks the leader before it writes configurations. Returns the *grant* (log position)
    /// of its task, if this node still has the task and can reach the leader.
    fn confirmed_config_grant(&self, id: &NodeId) -> Option<Grant> {
        let (applier, grant) = self
            .cluster
            .groups
            .get(&group())?
            .configs
            .applier
            .as_ref()?;
        let session = self.nodes.get(id)?.session?;
        let reaches_leader =
            session.member == self.leader && !self.partitions.contains(&(id.clone(), self.leader));
        (applier == id && reaches_leader).then_some(*grant)
    }

    /// Lets an agent take one step, and checks what it did. Returns whether it had any work.
    pub fn step_agent(&mut self, id: &NodeId) -> Result<bool, Violation> {
        let config_grant = self.confirmed_config_grant(id);
        let Some(node) = self.nodes.get_mut(id) else {
            return Ok(false);
        };
        let mut env = Environment {
            now: self.now,
            rng: &mut self.rng,
            entities: &mut self.entities,
            orphans: &self.orphans,
            chaos: self.chaos,
            events: Vec::new(),
            config_store: &mut self.config_store,
            config_grant,
            writes: Vec::new(),
            amendment: None,
        };
        let did_work = node.agent.step(&mut node.machine, &mut env);
        let Environment {
            events,
            writes,
            amendment,
            ..
        } = env;

        for write in writes {
            check_config_write(self, id, &write)?;
        }
        if let Some(amendment) = amendment {
            crate::configs::propose_amendment(self, amendment);
        }
        self.check_agent(id, events)?;
        self.send_messages(id);
        Ok(did_work)
    }

    fn check_agent(&mut self, id: &NodeId, events: Vec<AgentEvent>) -> Result<(), Violation> {
        let node = &self.nodes[id];
        // The *fence* is the epoch and generation of the agent's stored spec. It must never go back
        // within one installation of the agent, which the nonce identifies.
        let fence = node.agent.fence();
        let nonce = node.agent.ledger.nonce.clone();
        self.checker.track_spec_version(id, &nonce, fence)?;
        self.checker.churn.check_single_writer(id, node, self.now)?;

        for event in events {
            match &event {
                AgentEvent::RolledBack => self.count("rolled back on a node"),
                AgentEvent::Abandoned => self.count("rolled back without a leader"),
                AgentEvent::ValuesTakenBack => self.count("values taken back without a leader"),
                AgentEvent::SpecRefused => self.count("stale spec refused"),
                AgentEvent::Reloaded(reload) => self.add_trace(|| {
                    let before = plugin_names(&reload.before);
                    let after = plugin_names(&reload.after);
                    format!("{id} reloads {before} -> {after}")
                }),
                other => self.add_trace(|| format!("{id} {other:?}")),
            }
            let snapshot = Self::snapshot(&self.cluster, &self.nodes, &self.entities);
            self.checker
                .check_agent_event(id, &nonce, fence.generation, &event, &snapshot)?;
        }
        Ok(())
    }

    /// Queues commands of the member `from` for the log. Returns the proposal's id.
    /// `waiting_report` is an agent's report whose stream is blocked until they are committed.
    pub fn propose(
        &mut self,
        from: usize,
        commands: Vec<Command>,
        waiting_report: Option<StatusReport>,
    ) -> u64 {
        let id = self.next_serial();
        let at = self.members[from].clock(self.now);
        self.proposals.push(Proposal {
            id,
            from,
            at,
            commands,
            waiting_report,
        });
        id
    }

    /// Lets a member plan. Returns whether it proposed anything.
    pub fn plan(&mut self, member: usize) -> Result<bool, Violation> {
        let commands = self.members[member].plan(self.now)?;
        if commands.is_empty() {
            return Ok(false);
        }
        let id = self.propose(member, commands, None);
        self.members[member].planning = Some(id);
        Ok(true)
    }

    pub fn send_specs(&mut self, member: usize) {
        if !self.members[member].leads {
            return;
        }
        for SpecUpdate {
            node,
            session,
            spec,
        } in self.members[member].take_spec_updates()
        {
            match spec {
                Some(spec) => self.to_agents.push(Envelope {
                    node,
                    session,
                    message: ToAgent::Spec(Box::new(spec)),
                }),
                None => self.close_stream(session),
            }
        }
    }

    /// Appends the proposal at `index` to the log, applies it, and checks the invariants.
    pub fn commit(&mut self, index: usize) -> Result<(), Violation> {
        let proposal = self.proposals.remove(index);
        if proposal.from != self.leader {
            self.count("entry of a deposed leader");
            self.checker.churn.suspend_lease_check(self.now);
        }
        self.log.push(Entry {
            at: proposal.at,
            commands: proposal.commands,
        });
        let log_index = self.log.len() as u64;
        let commands: Vec<_> = stamp_commands(self.log.last().unwrap(), log_index).collect();
        let mut all_accepted = true;
        for (stamp, command) in commands {
            all_accepted &= self.apply_and_check(stamp, &command)?;
        }

        // Release the planner or the agent's stream that has waited for this entry.
        let member = &mut self.members[proposal.from];
        if member.planning == Some(proposal.id) {
            member.planning = None;
        }
        self.members[self.leader].catch_up(&self.log);
        match proposal.waiting_report {
            Some(report) if all_accepted => self.resume_stream(proposal.from, report),
            Some(report) => self.close_stream(report.sender.session),
            None => {}
        }
        self.send_specs(self.leader);
        Ok(())
    }

    /// Applies one command. Returns whether it was accepted.
    fn apply_and_check(&mut self, stamp: LogStamp, command: &Command) -> Result<bool, Violation> {
        let index = stamp.index;
        // A rejected command must change nothing (I10). Checking that takes a copy of the state, so
        // only every fourth entry is checked.
        let before = (self.chaos && index.is_multiple_of(4)).then(|| self.cluster.clone());
        if let Err(rejection) = apply(&mut self.cluster, stamp, command.clone()) {
            self.count("rejected by apply");
            self.add_trace(|| format!("rejected {index}: {} {rejection}", summarize(command)));
            if before.is_some_and(|before| before != self.cluster) {
                return Err(Violation::new(
                    "I10",
                    format!("a rejection changed the state: {rejection}"),
                ));
            }
            return Ok(false);
        }

        self.add_trace(|| format!("applied {index}: {}", summarize(command)));
        let snapshot = Self::snapshot(&self.cluster, &self.nodes, &self.entities);
        self.checker.check_command(command, &snapshot)?;
        self.config_store.check_command(command, &self.cluster)?;
        react_to_commit(self, command);
        Ok(true)
    }

    /// Checks that members with the same log have the same state (I10).
    pub fn check_members_agree(&mut self) -> Result<(), Violation> {
        for (n, member) in self.members.iter_mut().enumerate() {
            member.catch_up(&self.log);
            if member.state != self.cluster {
                return Err(Violation::new(
                    "I10",
                    format!("member {n} has another state"),
                ));
            }
        }
        Ok(())
    }

    /// How a node differs from its spec, if it does.
    pub fn spec_mismatch(&self, id: &NodeId) -> Option<String> {
        let spec = node_spec(&self.cluster, id);
        let machine = &self.nodes[id].machine;
        for name in (0..PLUGINS.len()).map(plugin) {
            let wanted = spec.plugins.get(&name);
            // After a failure outside of an operation, the agent does not try again by itself. So
            // that difference is expected.
            let attempts = &self.nodes[id].agent.ledger.attempts;
            if let Some(wanted) = wanted
                && wanted.operation.is_empty()
                && attempts.failure(&name, wanted.grant).is_some()
            {
                continue;
            }

            let enabled = wanted
                .and_then(|plugin_spec| plugin_spec.enabled.as_ref())
                .map(ReleaseRef::placement);
            let loaded = machine.kong.loaded.get(&name).cloned().flatten();
            if loaded != enabled || machine.kong.conf.listed.contains(&name) != enabled.is_some() {
                return Some(format!(
                    "{id} runs {loaded:?} of {name}, should {enabled:?}"
                ));
            }

            let staged: BTreeSet<Placement> = wanted
                .iter()
                .flat_map(|plugin_spec| &plugin_spec.staged)
                .map(ReleaseRef::placement)
                .collect();
            let stored = machine.stored.get(&name).cloned().unwrap_or_default();
            // Old workers that a websocket keeps alive still need their files.
            let has_right_files = if machine.has_websockets {
                stored.is_superset(&staged)
            } else {
                stored == staged
            };
            if !has_right_files {
                return Some(format!(
                    "{id} stores {stored:?} of {name}, should {staged:?}"
                ));
            }
        }
        None
    }
}

fn plugin_names(workers: &Workers) -> String {
    let names: Vec<_> = workers.keys().map(PluginName::as_str).collect();
    names.join(",")
}

/// A command as one line of the trace.
fn summarize(command: &Command) -> String {
    let text = match command {
        Command::StartOperation { operation } => {
            format!(
                "start {} {} {}",
                operation.id,
                operation.kind.as_str(),
                operation.plugin
            )
        }
        Command::RegisterRelease { release } => {
            format!("release {} {}", release.plugin, release.version)
        }
        Command::SetConfigs { revision, .. } => format!("set revision {}", revision.number),
        Command::Reroute {
            operation,
            from,
            phase,
            ..
        } => {
            format!("reroute {operation} from {from} {phase:?}")
        }
        other => format!("{other:?}"),
    };
    text.chars().take(TRACE_WIDTH).collect()
}
