//! Simulates ephemeral nodes, here called *pods*: they start, stop, crash, vanish and return.
//!
//! A pod gets its first spec at the *boot gate*, which installs its plugins before Kong starts.
//! When it ends, it may send a *goodbye*, which asks the leader to forget it. `churn.rs` has the
//! invariants of pods.
//!
//! A *schedule* is the run of one seed. In a *round*, every process works and every message
//! arrives.
//!
//! A *nonce* identifies one installation of an agent, and so tells apart pods with the same name. A
//! pod is *unaccepted* while the cluster has another nonce under its name. The *ledger* is the
//! agent's state file.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::NodeId;
use kctl_protocol::nonce;
use kctl_protocol::spec::NodeSpec;
use kctl_protocol::time::Timestamp;
use kctl_reconcile::ledger_state::LedgerState;
use kctl_state::desired::node_spec;
use kctl_state::state::churn::Departure;
use kctl_state::state::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange, boot_spec};
use kctl_state::state::maintenance::known_since;
use kctl_state::state::{ClusterState, Command, LogStamp, apply};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;

use super::agent::{Agent, plugins_in_use};
use super::chaos::random_member;
use super::control::group;
use super::invariants::Violation;
use super::machine::Machine;
use super::world::{MAX_NODES, Node, World};

/// Events that must happen in a large number of schedules.
pub const REQUIRED_FAULTS: [&str; 19] = [
    "pod started",
    "pod started from a lagging member",
    "pod under a former name",
    "pod with a copied disk",
    "pod replaced while it runs",
    "pod stopped",
    "pod crashed",
    "pod vanished",
    "pod cut off",
    "container restarted",
    "scaled to zero",
    "goodbye lost",
    "goodbye repeated",
    "silent pod excused",
    "silent pod forgotten",
    "pod returned",
    "pod waits for a lease",
    "pod taken for a clone",
    "succeeded without a silent pod",
];

/// Short, so that a schedule sees pods forgotten.
const FORGET_AFTER_MS: u64 = 30_000;
/// A pod that is cut off stays away for at least so long.
const MIN_ABSENCE_MS: u64 = 10_000;

// Chances in each event of a schedule.
const NOTICE_DEAD_STREAMS_CHANCE: f64 = 0.05;
const LATE_GOODBYE_CHANCE: f64 = 0.05;
const SCALE_FROM_ZERO_CHANCE: f64 = 0.1;
const POD_EVENT_CHANCE: f64 = 0.025;
const FIRST_POD_CHANCE: f64 = 0.3;

// Chances when a pod starts or ends.
const REUSE_NAME_CHANCE: f64 = 0.5;
const COPIED_DISK_CHANCE: f64 = 0.3;
const CLOSE_STREAM_CHANCE: f64 = 0.7;
const PROMPT_GOODBYE_CHANCE: f64 = 0.6;

#[derive(Clone, Copy)]
enum PodEvent {
    AddNode,
    RestartContainer,
    Stop,
    CrashAndRestart,
    Vanish,
    CutOff,
    Replace,
    StopAll,
}

impl PodEvent {
    /// The width of each range is the weight of its event.
    fn draw(rng: &mut SmallRng) -> Self {
        match rng.random_range(0..20) {
            0..5 => Self::AddNode,
            5..8 => Self::RestartContainer,
            8..10 => Self::Stop,
            10..12 => Self::CrashAndRestart,
            12 => Self::Vanish,
            13..17 => Self::CutOff,
            17..19 => Self::Replace,
            _ => Self::StopAll,
        }
    }
}

/// How a schedule uses pods, and the pods that are not running normally.
#[derive(Debug, Default)]
pub struct Pods {
    /// The share of new nodes that are pods. Most schedules have none.
    pod_share: f64,
    /// The share of events that are a whole round without faults. It lets operations make progress
    /// between two changes of pods.
    round_chance: f64,
    /// Containers that have ended, with their disks.
    ended: Vec<(NodeId, Node)>,
    /// Goodbyes on their way to the leader.
    goodbyes: Vec<Command>,
    /// Pods that reach no member until then. Their Kongs serve.
    away: BTreeMap<NodeId, Timestamp>,
}

impl Pods {
    /// Every fifth seed has pods. These seeds cycle through all combinations of the two settings.
    /// Regression seeds get none, because pods would change the runs that they reproduce.
    pub fn of(seed: u64) -> Self {
        if seed % 5 != 4 || super::REGRESSION_SEEDS.contains(&seed) {
            return Self::default();
        }
        const POD_SHARES: [f64; 3] = [1.0, 1.0, 0.5];
        const ROUND_CHANCES: [f64; 3] = [0.0, 0.05, 0.15];
        let variant = (seed / 5) as usize;
        Self {
            pod_share: POD_SHARES[variant % POD_SHARES.len()],
            round_chance: ROUND_CHANCES[variant / POD_SHARES.len() % ROUND_CHANCES.len()],
            ..Self::default()
        }
    }

    pub fn are_enabled(&self) -> bool {
        self.pod_share > 0.0
    }

    pub fn is_away(&self, id: &NodeId) -> bool {
        self.away.contains_key(id)
    }
}

/// Pods are named `p1`, `p2`, …, and other nodes `n0`, `n1`, ….
pub fn is_pod(id: &NodeId) -> bool {
    id.as_str().starts_with('p')
}

impl Node {
    fn agent_start(&self) -> AgentStart {
        AgentStart {
            nonce: self.agent.ledger.nonce.clone(),
            boot: self.agent.ledger.boot,
        }
    }

    /// What the agent of a pod tells a member, including the plugins that it has or is about to
    /// fetch.
    pub fn introduction(&self) -> EphemeralAgent {
        let mut plugins: BTreeSet<_> = self.machine.stored.keys().cloned().collect();
        if let Some(process) = &self.agent.process {
            for spec in process.ledger.spec.iter().chain(&process.inbox) {
                for (name, plugin) in &spec.plugins {
                    if !plugin.staged.is_empty() {
                        plugins.insert(name.clone());
                    }
                }
            }
        }
        EphemeralAgent {
            group: group(),
            start: self.agent_start(),
            forget_after_ms: FORGET_AFTER_MS,
            plugins,
        }
    }
}

impl World {
    /// Lets pods come and go. Returns true if it ran a round or drew an event for a pod; the caller
    /// then draws no event of its own.
    pub fn churn_pods(&mut self) -> Result<bool, Violation> {
        if self.rng.random_bool(NOTICE_DEAD_STREAMS_CHANCE) {
            self.close_dead_streams();
        }
        if self.rng.random_bool(LATE_GOODBYE_CHANCE) {
            self.deliver_goodbye();
        }
        self.end_absences();

        if self.nodes.is_empty() {
            self.run_round()?;
            if self.rng.random_bool(SCALE_FROM_ZERO_CHANCE) {
                self.join();
            }
        } else if self.rng.random_bool(self.pods.round_chance) {
            self.run_round()?;
        } else if self.rng.random_bool(POD_EVENT_CHANCE) {
            self.random_pod_event();
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Reconnects the pods whose absence is over. Once faults have stopped, it also closes dead
    /// streams and delivers a goodbye, which [`Self::churn_pods`] does only by chance.
    pub fn update_pods(&mut self) {
        self.end_absences();
        if !self.chaos {
            self.close_dead_streams();
            self.deliver_goodbye();
        }
    }

    /// Whether the pod has yet to arrive or to return.
    pub fn is_awaited(&self, id: &NodeId) -> bool {
        is_pod(id) && (self.pods.is_away(id) || self.nodes[id].machine.is_unaccepted)
    }

    /// Decides whether the next node is a pod, and starts it if so. Returns whether it was one.
    pub fn try_join_as_pod(&mut self, has_admin_api: bool) -> bool {
        let is_pod = self.pods.are_enabled() && self.rng.random_bool(self.pods.pod_share);
        if is_pod {
            let id = self.name_for_pod();
            self.start_pod(id, has_admin_api);
        }
        is_pod
    }

    fn random_pod_event(&mut self) {
        let has_room = self.nodes.len() < MAX_NODES;
        let pods: Vec<_> = self.nodes.keys().filter(|id| is_pod(id)).cloned().collect();
        // Prefer the first pod: it is most often the node that changes first in a rollout, or the
        // one that writes to Kong's database.
        let random_choice = pods.iter().choose(&mut self.rng);
        let pod = if self.rng.random_bool(FIRST_POD_CHANCE) {
            pods.first()
        } else {
            random_choice
        };

        match (PodEvent::draw(&mut self.rng), pod) {
            (PodEvent::AddNode, _) if has_room => self.join(),
            (PodEvent::RestartContainer, _) if has_room => self.restart_container(),
            (PodEvent::Stop, Some(id)) => self.end_pod(id, "pod stopped", Some(Departure::Stopped)),
            (PodEvent::CrashAndRestart, Some(id)) => {
                self.end_pod(id, "pod crashed", Some(Departure::Crashed));
                self.restart_container();
            }
            (PodEvent::Vanish, Some(id)) => self.end_pod(id, "pod vanished", None),
            (PodEvent::CutOff, Some(id)) => self.cut_off_pod(id),
            (PodEvent::Replace, Some(id)) => self.replace_pod(id),
            (PodEvent::StopAll, Some(_)) => {
                for id in &pods {
                    self.end_pod(id, "pod stopped", Some(Departure::Stopped));
                }
                if self.nodes.is_empty() {
                    self.count("scaled to zero");
                }
            }
            _ => {}
        }
    }

    fn name_for_pod(&mut self) -> NodeId {
        let free_names = self
            .pods
            .ended
            .iter()
            .map(|(id, _)| id)
            .filter(|id| !self.nodes.contains_key(*id));
        match free_names.choose(&mut self.rng).cloned() {
            Some(id) if self.rng.random_bool(REUSE_NAME_CHANCE) => {
                self.count("pod under a former name");
                id
            }
            _ => NodeId::parse(&format!("p{}", self.next_serial())).unwrap(),
        }
    }

    /// Starts a new pod. Some get a copy of another node's disk, and so have its plugins.
    fn start_pod(&mut self, id: NodeId, has_admin_api: bool) {
        let nonce = nonce::ephemeral(&group(), self.next_serial());
        let mut ledger = LedgerState::default();
        let mut machine = Machine::new(has_admin_api);

        let others = self
            .nodes
            .values()
            .chain(self.pods.ended.iter().map(|(_, node)| node));
        if let Some(other) = others.choose(&mut self.rng)
            && self.rng.random_bool(COPIED_DISK_CHANCE)
        {
            ledger = other.agent.ledger.clone();
            machine.kong.conf = other.machine.kong.conf.clone();
            machine.kong.prepared = other.machine.kong.prepared.clone();
            machine.stored = other.machine.stored.clone();
            machine.link_dirs = other.machine.link_dirs.clone();
            self.count("pod with a copied disk");
        }
        ledger.start_over(nonce);
        ledger.node = Some(id.clone());
        machine.kong.stop();

        self.count("pod started");
        self.add_trace(|| format!("{id} starts, Admin API: {has_admin_api}"));
        let agent = Agent {
            ledger,
            process: None,
        };
        self.run_container(id, Node::new(machine, agent));
    }

    /// Starts the container that ended last again, with its disk.
    fn restart_container(&mut self) {
        let Some((id, node)) = self
            .pods
            .ended
            .pop_if(|(id, _)| !self.nodes.contains_key(id))
        else {
            return;
        };
        self.count("container restarted");
        self.add_trace(|| format!("{id} starts again"));
        self.run_container(id, node);
    }

    /// Passes the boot gate with the spec of any member, then starts Kong and the agent.
    fn run_container(&mut self, id: NodeId, mut node: Node) {
        node.agent.start();
        let member = self.choose_member_for_boot();
        if self.members[member].applied < self.log.len() {
            self.count("pod started from a lagging member");
        }

        let state = &self.members[member].state;
        let nonce = node.agent_start().nonce;
        let offered = boot_spec(state, &id, node.introduction());
        check_boot_spec(state, &id, node.introduction(), &offered);

        // An installation that was decommissioned gets no new spec, and boots with its last one.
        let is_revoked = state.gone.get(&id).is_some_and(|gone| gone.nonce == nonce);
        let ledger = &mut node.agent.process.as_mut().unwrap().ledger;
        let is_newer_spec = ledger.admits(&offered) == Ok(true);
        if is_newer_spec && !is_revoked {
            ledger.follow(offered);
        }
        node.agent.ledger = ledger.clone();
        if let Some(spec) = node.agent.ledger.spec.clone() {
            node.pass_boot_gate(&spec);
        }

        node.machine.start(&plugins_in_use(&self.entities));
        // The name may still belong to a former pod.
        node.machine.is_unaccepted = self
            .cluster
            .nodes
            .get(&id)
            .is_some_and(|record| record.nonce != nonce);
        self.nodes.insert(id, node);
    }

    /// Chooses the member that gives a starting pod its spec. While faults happen, that may be any
    /// member that knows the group, even a lagging one.
    fn choose_member_for_boot(&mut self) -> usize {
        let member = random_member(self);
        let knows_group = self.members[member].state.groups.contains_key(&group());
        if knows_group && self.chaos {
            member
        } else {
            self.leader
        }
    }

    /// Ends the pod's Kong and agent, and counts that under `label`. `goodbye` is the cause that
    /// the pod tells the leader; with `None`, it ends silently. Messages that it has sent may still
    /// arrive.
    fn end_pod(&mut self, id: &NodeId, label: &'static str, goodbye: Option<Departure>) {
        let Some(mut node) = self.nodes.remove(id) else {
            return;
        };
        self.count(label);
        self.add_trace(|| format!("{id} ends"));
        if let Some(session) = node.session.take()
            && self.rng.random_bool(CLOSE_STREAM_CHANCE)
        {
            self.close_stream(session.id);
        }
        node.machine.kong.stop();
        node.agent.process = None;

        if let Some(cause) = goodbye
            && !self.pods.is_away(id)
        {
            let change = EphemeralChange::Forget {
                start: node.agent_start(),
                cause,
            };
            self.pods.goodbyes.push(Command::ChangeEphemeral {
                node: id.clone(),
                change,
            });
            if self.rng.random_bool(PROMPT_GOODBYE_CHANCE) {
                self.deliver_goodbye();
            }
        }
        self.pods.away.remove(id);
        self.pods.ended.push((id.clone(), node));
    }

    /// Starts another pod under the name of a running one. The former pod is cut off for good, but
    /// works until its lease expires.
    fn replace_pod(&mut self, id: &NodeId) {
        let former = &self.nodes[id];
        let has_admin_api = former.machine.has_admin_api;
        self.checker.churn.note_replacement(id, former);
        self.end_pod(id, "pod replaced while it runs", None);
        self.start_pod(id.clone(), has_admin_api);
    }

    /// Delivers the newest goodbye. Of ten, one is lost, and three arrive again later.
    fn deliver_goodbye(&mut self) {
        let Some(goodbye) = self.pods.goodbyes.pop() else {
            return;
        };
        match self.rng.random_range(0..10) {
            0 => return self.count("goodbye lost"),
            1..4 => {
                self.count("goodbye repeated");
                self.pods.goodbyes.insert(0, goodbye.clone());
            }
            _ => {}
        }
        self.propose(self.leader, vec![goodbye], None);
    }

    fn cut_off_pod(&mut self, id: &NodeId) {
        self.count("pod cut off");
        self.add_trace(|| format!("{id} is cut off"));
        if let Some(session) = self.nodes[id].session {
            self.close_stream(session.id);
        }
        let ms = self.rng.random_range(MIN_ABSENCE_MS..2 * FORGET_AFTER_MS);
        self.pods.away.insert(id.clone(), self.now.plus_ms(ms));
    }

    fn end_absences(&mut self) {
        self.pods.away.retain(|_, until| *until > self.now);
    }

    /// Members notice which streams of pods are dead.
    fn close_dead_streams(&mut self) {
        let mut dead_streams = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            for (id, server_side) in &member.sessions {
                let session = server_side.session;
                let is_alive = self
                    .nodes
                    .get(id)
                    .is_some_and(|node| node.has_session(session));
                if is_pod(id) && !is_alive {
                    dead_streams.push((index, id.clone(), session));
                }
            }
        }
        for (member, id, session) in dead_streams {
            self.close_stream(session);
            self.close_server_side(session, member, &id);
        }
    }

    /// Reacts to a committed change of a pod: counts it, ends the lease after a goodbye, and notes
    /// whether the name now belongs to the running pod.
    pub fn react_to_pod_change(&mut self, id: &NodeId, change: &EphemeralChange) {
        match change {
            EphemeralChange::Arrive { agent, .. } => {
                if self.checker.churn.has_returned(agent) {
                    self.count("pod returned");
                }
            }
            EphemeralChange::Excuse { .. } => self.count("silent pod excused"),
            EphemeralChange::Forget {
                cause: Departure::Silent,
                ..
            } => self.count("silent pod forgotten"),
            EphemeralChange::Forget { .. } => self.members[self.leader].inventory.end_lease(id),
        }
        if let Some(node) = self.nodes.get_mut(id) {
            let record = self.cluster.nodes.get(id);
            node.machine.is_unaccepted =
                record.is_some_and(|record| record.nonce != node.agent.ledger.nonce);
        }
    }
}

/// Checks that a new pod boots with the spec that it would get after registering, apart from tasks.
/// `boot_spec` predicts that spec from an excerpt of the state; this check registers the pod in a
/// full copy.
fn check_boot_spec(state: &ClusterState, id: &NodeId, agent: EphemeralAgent, offered: &NodeSpec) {
    let has_arrived = state
        .nodes
        .get(id)
        .is_some_and(|record| record.nonce == agent.start.nonce && record.silent_since().is_none());
    if has_arrived {
        return;
    }

    let mut state_after_arrival = state.clone();
    let at = LogStamp {
        index: state.generation,
        offset: 0,
        proposed_at: state.clock,
    };
    let change = EphemeralChange::Arrive {
        agent,
        facts: <_>::default(),
        replaces: known_since(state, id),
    };
    let command = Command::ChangeEphemeral {
        node: id.clone(),
        change,
    };
    if apply(&mut state_after_arrival, at, command).is_ok() {
        assert_eq!(
            *offered,
            NodeSpec {
                task: None,
                more_tasks: Vec::new(),
                configs: None,
                ..node_spec(&state_after_arrival, id)
            }
        );
    }
}
