//! Ephemeral nodes, here called pods: they start, stop, crash, vanish and return. `churn.rs` has their invariants.

use std::collections::BTreeMap;

use kctl_control_plane::desired::{boot_spec, node_spec};
use kctl_control_plane::state::churn::Departure;
use kctl_control_plane::state::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange};
use kctl_control_plane::state::maintenance::known_since;
use kctl_control_plane::state::{ClusterState, Command, LogStamp, apply};
use kctl_node_agent::ledger::LedgerState;
use kctl_shared::name::NodeId;
use kctl_shared::nonce;
use kctl_shared::spec::NodeSpec;
use kctl_shared::time::Timestamp;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;

use super::agent::{Agent, in_use};
use super::control::group;
use super::laws::Law;
use super::machine::Machine;
use super::world::{Node, World};

/// Events that must happen in a large number of schedules.
pub const WANTED: [&str; 19] = [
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

const MOST_NODES: usize = 4;
/// Short, so that a schedule sees pods forgotten.
const FORGET_AFTER_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub struct Pods {
    /// The share of new nodes that are pods. Most schedules have none.
    share: f64,
    /// The share of events that are a whole round without faults, so that operations get far between two pods.
    pace: f64,
    /// Containers that have ended, with their disks.
    ended: Vec<(NodeId, Node)>,
    /// Goodbyes on their way to the leader.
    goodbyes: Vec<Command>,
    /// Pods that reach no member until then. Their Kongs serve.
    away: BTreeMap<NodeId, Timestamp>,
}

impl Pods {
    pub fn of(seed: u64) -> Self {
        if seed % 5 != 4 || super::ONCE_FAILED.contains(&seed) {
            return Self::default();
        }
        let pick = |among: [f64; 3], by: u64| among[(seed / by % 3) as usize];
        Self {
            share: pick([1.0, 1.0, 0.5], 5),
            pace: pick([0.0, 0.05, 0.15], 15),
            ..Self::default()
        }
    }

    pub fn exist(&self) -> bool {
        self.share > 0.0
    }

    pub fn is_away(&self, id: &NodeId) -> bool {
        self.away.contains_key(id)
    }
}

pub fn is_pod(id: &NodeId) -> bool {
    id.as_str().starts_with('p')
}

impl Node {
    fn start(&self) -> AgentStart {
        AgentStart {
            nonce: self.agent.record.nonce.clone(),
            boot: self.agent.record.boot,
        }
    }

    /// What the agent of a pod says about itself.
    pub fn introduction(&self) -> EphemeralAgent {
        let specs = self
            .agent
            .process
            .iter()
            .flat_map(|p| p.record.spec.iter().chain(&p.inbox));
        let coming = specs
            .flat_map(|spec| &spec.plugins)
            .filter(|(_, plugin)| !plugin.staged.is_empty());
        let plugins = self
            .machine
            .stored
            .keys()
            .chain(coming.map(|(name, _)| name))
            .cloned()
            .collect();
        EphemeralAgent {
            group: group(),
            start: self.start(),
            forget_after_ms: FORGET_AFTER_MS,
            plugins,
        }
    }
}

impl World {
    /// Lets pods come and go. Returns whether that was the whole event.
    pub fn churn(&mut self) -> Result<bool, Law> {
        if self.rng.random_bool(0.05) {
            self.time_out();
        }
        if self.rng.random_bool(0.05) {
            self.deliver_goodbye();
        }
        self.end_absences();

        if self.nodes.is_empty() {
            self.calm_round()?;
            if self.rng.random_bool(0.1) {
                self.join();
            }
        } else if self.rng.random_bool(self.pods.pace) {
            self.calm_round()?;
        } else if self.rng.random_bool(0.025) {
            self.befall_pod();
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// What happens to pods in a round without new faults.
    pub fn tend_pods(&mut self) {
        self.end_absences();
        if !self.chaos {
            self.time_out();
            self.deliver_goodbye();
        }
    }

    /// Whether the pod has yet to arrive or to return.
    pub fn is_awaited(&self, id: &NodeId) -> bool {
        is_pod(id) && (self.pods.is_away(id) || self.nodes[id].machine.is_strange)
    }

    /// Starts a pod, if the next node is one.
    pub fn joins_as_pod(&mut self, admin: bool) -> bool {
        let is_pod = self.pods.exist() && self.rng.random_bool(self.pods.share);
        if is_pod {
            let id = self.name_for_pod();
            self.start_pod(id, admin);
        }
        is_pod
    }

    fn befall_pod(&mut self) {
        let has_room = self.nodes.len() < MOST_NODES;
        let pods: Vec<_> = self.nodes.keys().filter(|id| is_pod(id)).cloned().collect();
        // The first pod is most often the canary or the applier.
        let any = pods.iter().choose(&mut self.rng);
        let pod = if self.rng.random_bool(0.3) {
            pods.first()
        } else {
            any
        };

        match (self.rng.random_range(0..20), pod) {
            (0..5, _) if has_room => self.join(),
            (5..8, _) if has_room => self.restart_container(),
            (8 | 9, Some(id)) => self.end_pod(id, "pod stopped", Some(Departure::Stopped)),
            (10 | 11, Some(id)) => {
                self.end_pod(id, "pod crashed", Some(Departure::Crashed));
                self.restart_container();
            }
            (12, Some(id)) => self.end_pod(id, "pod vanished", None),
            (13..17, Some(id)) => self.send_away(id),
            (17 | 18, Some(id)) => self.replace_pod(id),
            (19, Some(_)) => {
                pods.iter()
                    .for_each(|id| self.end_pod(id, "pod stopped", Some(Departure::Stopped)));
                if self.nodes.is_empty() {
                    self.count("scaled to zero");
                }
            }
            _ => {}
        }
    }

    fn name_for_pod(&mut self) -> NodeId {
        let free = self
            .pods
            .ended
            .iter()
            .map(|(id, _)| id)
            .filter(|id| !self.nodes.contains_key(*id));
        match free
            .choose(&mut self.rng)
            .cloned()
            .filter(|_| self.rng.random_bool(0.5))
        {
            Some(id) => {
                self.count("pod under a former name");
                id
            }
            None => NodeId::parse(&format!("p{}", self.serial())).unwrap(),
        }
    }

    fn start_pod(&mut self, id: NodeId, admin: bool) {
        let nonce = nonce::ephemeral(&group(), self.serial());
        let mut record = LedgerState::default();
        let mut machine = Machine::new(admin);

        let others = self
            .nodes
            .values()
            .chain(self.pods.ended.iter().map(|(_, node)| node));
        if let Some(other) = others
            .choose(&mut self.rng)
            .filter(|_| self.rng.random_bool(0.3))
        {
            let Machine {
                conf,
                prepared,
                stored,
                link_dirs,
                ..
            } = other.machine.clone();
            (record, machine) = (
                other.agent.record.clone(),
                Machine {
                    conf,
                    prepared,
                    stored,
                    link_dirs,
                    ..machine
                },
            );
            self.count("pod with a copied disk");
        }
        record.start_over(nonce);
        record.node = Some(id.clone());
        machine.stop();

        self.count("pod started");
        self.say(|| format!("{id} starts, Admin API: {admin}"));
        let agent = Agent {
            record,
            process: None,
        };
        self.run_container(
            id,
            Node {
                machine,
                agent,
                session: None,
                memory: None,
                beat_at: Timestamp(0),
            },
        );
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
        self.say(|| format!("{id} starts again"));
        self.run_container(id, node);
    }

    /// Passes the boot gate with the spec of any member, then starts Kong and the agent.
    fn run_container(&mut self, id: NodeId, mut node: Node) {
        node.agent.start();
        let any = self.rng.random_range(0..self.members.len());
        let knows_group = self.members[any].state.groups.contains_key(&group());
        let member = if knows_group && self.chaos {
            any
        } else {
            self.leader
        };
        if self.members[member].applied < self.log.len() {
            self.count("pod started from a lagging member");
        }

        let state = &self.members[member].state;
        let nonce = node.start().nonce;
        let offered = boot_spec(state, &id, node.introduction());
        check_boot_spec(state, &id, node.introduction(), &offered);
        let is_revoked = state.gone.get(&id).is_some_and(|gone| gone.nonce == nonce);
        let record = &mut node.agent.process.as_mut().unwrap().record;
        if !is_revoked && record.admits(&offered) == Ok(true) {
            record.follow(offered);
        }
        node.agent.record = record.clone();
        if let Some(spec) = node.agent.record.spec.clone() {
            node.boot_gate(&spec);
        }

        node.machine.start(&in_use(&self.entities));
        node.machine.is_strange = self
            .truth
            .nodes
            .get(&id)
            .is_some_and(|known| known.nonce != nonce);
        self.nodes.insert(id, node);
    }

    /// Ends the pod's Kong and agent. Messages that it has sent may still arrive.
    fn end_pod(&mut self, id: &NodeId, how: &'static str, goodbye: Option<Departure>) {
        let Some(mut node) = self.nodes.remove(id) else {
            return;
        };
        self.count(how);
        self.say(|| format!("{id} ends"));
        if let Some((session, _)) = node.session.take().filter(|_| self.rng.random_bool(0.7)) {
            self.hang_up(session);
        }
        node.machine.stop();
        node.agent.process = None;

        if let Some(cause) = goodbye.filter(|_| !self.pods.is_away(id)) {
            let change = EphemeralChange::Forget {
                start: node.start(),
                cause,
            };
            self.pods.goodbyes.push(Command::ChangeEphemeral {
                node: id.clone(),
                change,
            });
            if self.rng.random_bool(0.6) {
                self.deliver_goodbye();
            }
        }
        self.pods.away.remove(id);
        self.pods.ended.push((id.clone(), node));
    }

    /// Starts another pod under the name of one that is cut off for good, and works until its lease expires.
    fn replace_pod(&mut self, id: &NodeId) {
        let former = &self.nodes[id];
        let admin = former.machine.admin;
        self.ghost.churn.displaced(id, former);
        self.end_pod(id, "pod replaced while it runs", None);
        self.start_pod(id.clone(), admin);
    }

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

    fn send_away(&mut self, id: &NodeId) {
        self.count("pod cut off");
        self.say(|| format!("{id} is cut off"));
        if let Some((session, _)) = self.nodes[id].session {
            self.hang_up(session);
        }
        let ms = self.rng.random_range(10_000..2 * FORGET_AFTER_MS);
        self.pods.away.insert(id.clone(), self.now.plus_ms(ms));
    }

    fn end_absences(&mut self) {
        self.pods.away.retain(|_, until| *until > self.now);
    }

    /// Members notice which streams of pods are dead.
    fn time_out(&mut self) {
        let is_dead = |id: &NodeId, session: u64| {
            is_pod(id)
                && self
                    .nodes
                    .get(id)
                    .and_then(|node| node.session)
                    .is_none_or(|(own, _)| own != session)
        };
        let served = self.members.iter().enumerate().flat_map(|(n, member)| {
            member
                .sessions
                .iter()
                .map(move |(id, served)| (n, id.clone(), served.session))
        });
        let dead: Vec<_> = served
            .filter(|(_, id, session)| is_dead(id, *session))
            .collect();
        for (member, id, session) in dead {
            self.hang_up(session);
            self.ended(session, member, &id);
        }
    }

    /// Follows a committed change of a pod, as the leader and the invariants need it.
    pub fn pod_changed(&mut self, id: &NodeId, change: &EphemeralChange) {
        match change {
            EphemeralChange::Arrive { agent, .. } => {
                if self.ghost.churn.has_returned(agent) {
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
            let known = self.truth.nodes.get(id);
            node.machine.is_strange =
                known.is_some_and(|known| known.nonce != node.agent.record.nonce);
        }
    }
}

/// Checks that a new pod boots with the spec that its arrival would give it, although that is computed from an excerpt of the state.
fn check_boot_spec(state: &ClusterState, id: &NodeId, agent: EphemeralAgent, offered: &NodeSpec) {
    if state
        .nodes
        .get(id)
        .is_some_and(|known| known.nonce == agent.start.nonce && known.silent_since().is_none())
    {
        return;
    }

    let mut arrived = state.clone();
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
    if apply(
        &mut arrived,
        at,
        Command::ChangeEphemeral {
            node: id.clone(),
            change,
        },
    )
    .is_ok()
    {
        assert_eq!(
            *offered,
            NodeSpec {
                task: None,
                configs: None,
                ..node_spec(&arrived, id)
            }
        );
    }
}
