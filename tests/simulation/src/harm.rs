//! Lets harm and faults meet. A *trial* makes one change under traffic, which may be harmful, and
//! draws faults at random moments of it.
//!
//! The laws (I33):
//!
//! - A change after which a busy route answers only 5xx never succeeds, and such a release never
//!   gets past the first wave.
//! - A healthy change succeeds on all nodes. It may pause on the way, but `resume` ends that.
//!   The exception is a Kong that stops between its reload and the proof, which fails the proof.
//! - A node that is only cut off serves a harmful release for at most [`MAX_UNATTENDED_MS`].

use kctl_protocol::codes::Code;
use kctl_protocol::name::NodeId;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::NodeStatus;
use kctl_state::state::operation::{Operation, PauseCause, Phase, StepKind, StepPhase};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::agent::plugins_in_use;
use super::chaos::LeaderLoss;
use super::clients::{Clients, GOOD_VERSION, HARMFUL_VERSION, Harm, TESTED_PLUGIN};
use super::control::group;
use super::invariants::{CheckResult, Violation, require};
use super::recovery::ROUND_MS;
use super::requests::{self, digest, plugin};
use super::traffic::{Change, unchecked_policy, watched_policy};
use super::world::{MEMBERS, World};

const LAW: &str = "I33";
const FORMER_VERSION: u32 = 100;
const MAX_UNATTENDED_MS: u64 = 30_000;
/// Longer than any faults of a trial together.
const NODE_DEADLINE_MS: u64 = 300_000;
const MAX_ROUNDS: usize = 800;

const HARMFUL_CHANCE: f64 = 0.6;
const VALUE_CHANCE: f64 = 0.3;
const SINGLE_WAVE_CHANCE: f64 = 0.2;
/// The chance that a fault hits all nodes rather than one.
const EVERYWHERE_CHANCE: f64 = 0.3;
/// The chance that a person who resumes a healthy change first frees the disks.
const MEND_CHANCE: f64 = 0.5;
const HARMS: [Harm; 4] = [
    Harm::FailsEveryRequest,
    Harm::FailsItsRoutes,
    Harm::FailsOneRoute,
    Harm::Throws,
];
const REQUEST_INTERVALS_MS: [u64; 3] = [50, 200, 1_000];
/// With few steps in a round, faults also hit in the middle of a reload.
const AGENT_STEPS: [usize; 3] = [2, 5, 16];
const FAULT_COUNT: std::ops::RangeInclusive<usize> = 1..=3;
/// The round in which a fault begins, and for how many it lasts.
const FAULT_START: std::ops::Range<usize> = 0..24;
const FAULT_ROUNDS: [usize; 6] = [1, 4, 10, 24, 50, 90];
/// After a reboot, Kong may serve for up to so many rounds before its agent runs.
const MAX_AGENT_DELAY: usize = 24;

/// Counters that must be raised in a large number of trials.
pub const REQUIRED_FAULTS: [&str; 12] = [
    "agent restarted",
    "Kong restarted",
    "machine restarted",
    "leader crashed",
    "node cut off",
    "logs lost",
    "log disk full",
    "rolled back without a leader",
    "paused, because blind",
    "harmful release stopped",
    "harmful value stopped",
    "healthy change ended whole",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    AgentRestart,
    KongRestart,
    MachineRestart,
    /// The machine comes back with empty logs, as a container does.
    LostLogs,
    LeaderRestart,
    Partition,
    FullLogs,
}

const FAULT_KINDS: [FaultKind; 7] = [
    FaultKind::AgentRestart,
    FaultKind::KongRestart,
    FaultKind::MachineRestart,
    FaultKind::LostLogs,
    FaultKind::LeaderRestart,
    FaultKind::Partition,
    FaultKind::FullLogs,
];

#[derive(Debug)]
struct Fault {
    kind: FaultKind,
    nodes: Vec<NodeId>,
    /// The rounds in which the agent is stopped, the link is cut or the disk is full.
    rounds: std::ops::Range<usize>,
    /// For how many rounds Kong is stopped, if it is.
    kong_rounds: usize,
}

#[derive(Debug)]
enum Subject {
    Release(OperationId),
    Value { revision: u32 },
}

impl World {
    pub fn try_harm_with_faults(&mut self) -> CheckResult {
        self.install_former_release()?;
        let clients = Clients {
            harm: *HARMS.choose(&mut self.rng).unwrap(),
            interval_ms: *REQUEST_INTERVALS_MS.choose(&mut self.rng).unwrap(),
            ..Clients::default()
        };
        self.serve(&clients)?;
        self.agent_steps_per_round = *AGENT_STEPS.choose(&mut self.rng).unwrap();

        let is_harmful = self.rng.random_bool(HARMFUL_CHANCE);
        let subject = self.begin_change(is_harmful)?;
        let faults: Vec<_> = (0..self.rng.random_range(FAULT_COUNT))
            .map(|_| self.draw_fault())
            .collect();
        let trial = format!(
            "{subject:?}, harmful: {is_harmful}, {:?} every {} ms, {faults:?}",
            clients.harm, clients.interval_ms
        );

        for round in 0..MAX_ROUNDS {
            for fault in &faults {
                self.advance_fault(fault, round)?;
            }
            self.run_round()?;
            let has_ended = match &subject {
                Subject::Release(id) => self.check_release(id, is_harmful),
                Subject::Value { revision } => self.check_value(*revision, is_harmful),
            };
            if has_ended.map_err(|violation| {
                Violation::new(LAW, format!("{}; {trial}", violation.detail))
            })? {
                return self.check_cut_off_nodes(&subject, &faults);
            }
        }
        let waiting = &self.members[self.leader].waiting;
        Err(Violation::new(
            LAW,
            format!("the change still waits for {waiting:?}; {trial}"),
        ))
    }

    fn install_former_release(&mut self) -> CheckResult {
        self.chaos = false;
        self.begin(Change::UpgradeTo(FORMER_VERSION), unchecked_policy())?;
        self.converge()?;
        self.entities.insert("tested".into(), plugin(TESTED_PLUGIN));
        Ok(())
    }

    fn begin_change(&mut self, is_harmful: bool) -> Result<Subject, Violation> {
        if self.rng.random_bool(VALUE_CHANCE) {
            let revision = self.set_checked_value(is_harmful);
            self.run_control_plane()?;
            return Ok(Subject::Value { revision });
        }
        let mut policy = v1::RolloutPolicy {
            node_deadline_ms: NODE_DEADLINE_MS,
            ..watched_policy()
        };
        if self.rng.random_bool(SINGLE_WAVE_CHANCE) {
            policy.waves = vec!["100%".into()];
            policy.max_parallel = "100%".into();
        }
        let version = if is_harmful {
            HARMFUL_VERSION
        } else {
            GOOD_VERSION
        };
        let id = self.begin(Change::UpgradeTo(version), policy)?;
        self.run_control_plane()?;
        Ok(Subject::Release(id))
    }

    fn draw_fault(&mut self) -> Fault {
        let kind = *FAULT_KINDS.choose(&mut self.rng).unwrap();
        let nodes = if self.rng.random_bool(EVERYWHERE_CHANCE) {
            self.nodes.keys().cloned().collect()
        } else {
            vec![self.random_node()]
        };
        let start = self.rng.random_range(FAULT_START);
        let kong_rounds = *FAULT_ROUNDS.choose(&mut self.rng).unwrap();
        let agent_delay = match kind {
            FaultKind::MachineRestart | FaultKind::LostLogs => {
                self.rng.random_range(0..=MAX_AGENT_DELAY)
            }
            _ => 0,
        };
        Fault {
            kind,
            nodes,
            rounds: start..start + kong_rounds + agent_delay,
            kong_rounds,
        }
    }

    /// Begins or ends the fault, if this is its round.
    fn advance_fault(&mut self, fault: &Fault, round: usize) -> CheckResult {
        if fault.kind == FaultKind::LeaderRestart && round == fault.rounds.start {
            return self.elect(LeaderLoss::Crashed);
        }
        for id in &fault.nodes {
            if round == fault.rounds.start {
                self.begin_fault(fault, id);
            } else if round == fault.rounds.end {
                self.end_fault(fault.kind, id)?;
            }
        }
        Ok(())
    }

    fn begin_fault(&mut self, fault: &Fault, id: &NodeId) {
        match fault.kind {
            FaultKind::AgentRestart => {
                self.count("agent restarted");
                self.stop_agent(id);
            }
            FaultKind::KongRestart => {
                self.count("Kong restarted");
                self.stop_kong(id, fault.kong_rounds);
            }
            FaultKind::MachineRestart | FaultKind::LostLogs => {
                self.count("machine restarted");
                self.stop_agent(id);
                self.stop_kong(id, fault.kong_rounds);
            }
            FaultKind::Partition => {
                self.count("node cut off");
                self.partitions
                    .extend((0..MEMBERS).map(|member| (id.clone(), member)));
                self.disconnect(id);
            }
            FaultKind::FullLogs => {
                self.count("log disk full");
                self.clients_of(id).is_disk_full = true;
            }
            FaultKind::LeaderRestart => {}
        }
        if fault.kind == FaultKind::LostLogs {
            self.count("logs lost");
            self.clients_of(id).log.clear();
        }
    }

    fn end_fault(&mut self, kind: FaultKind, id: &NodeId) -> CheckResult {
        match kind {
            FaultKind::AgentRestart | FaultKind::MachineRestart | FaultKind::LostLogs => {
                return self.start_agent(id);
            }
            FaultKind::Partition => self.partitions.retain(|(node, _)| node != id),
            FaultKind::FullLogs => self.clients_of(id).is_disk_full = false,
            FaultKind::KongRestart | FaultKind::LeaderRestart => {}
        }
        Ok(())
    }

    /// An agent connects before its first turn, so the leader plans with nothing but Kong's facts.
    fn start_agent(&mut self, id: &NodeId) -> CheckResult {
        self.disconnect(id);
        let in_use = plugins_in_use(&self.entities);
        let node = self.node_mut(id);
        node.agent.start();
        node.agent.process.as_mut().unwrap().status = Some(NodeStatus {
            kong: node.machine.observe(&in_use).facts,
            ..NodeStatus::default()
        });
        if !self.partitions.contains(&(id.clone(), self.leader)) {
            self.connect(id, self.leader);
        }
        self.run_control_plane().map(drop)
    }

    fn stop_agent(&mut self, id: &NodeId) {
        self.node_mut(id).agent.process = None;
        self.disconnect(id);
    }

    fn stop_kong(&mut self, id: &NodeId, rounds: usize) {
        let until = self.now.plus_ms((rounds as u64 + 1) * ROUND_MS);
        let machine = &mut self.node_mut(id).machine;
        machine.kong.stop();
        machine.stopped_until = machine.stopped_until.max(until);
    }

    fn disconnect(&mut self, id: &NodeId) {
        if let Some(session) = self.nodes[id].session {
            self.close_stream(session.id);
        }
    }

    fn clients_of(&mut self, id: &NodeId) -> &mut Clients {
        self.node_mut(id).machine.clients.as_mut().unwrap()
    }

    /// Checks the laws, and answers a pause as a person would. Returns whether the change has ended.
    fn check_release(&mut self, id: &OperationId, is_harmful: bool) -> Result<bool, Violation> {
        let operation = &self.cluster.operations[id];
        require(
            LAW,
            !is_harmful || !has_passed_first_wave(operation),
            || {
                let wave = operation.steps_of(StepKind::Enable).next().unwrap();
                format!("a harmful release passed its first wave: {}", wave.summary)
            },
        )?;
        if let Some(pause) = &operation.interventions.pause {
            let is_blind = matches!(&pause.cause, PauseCause::Failure(failure) if failure.code == Code::TRAFFIC_UNSEEN);
            require(LAW, is_blind, || format!("it paused for {pause:?}"))?;
            self.resume_blind_operation(id, is_harmful);
            return Ok(false);
        }
        if !operation.phase.has_ended() {
            return Ok(false);
        }
        let is_unproven = operation
            .error
            .iter()
            .any(|error| error.code == Code::parse("RELOAD_UNPROVEN"));
        if is_unproven && !is_harmful {
            self.count("Kong stopped before its proof");
            return Ok(true);
        }
        // A later wave goes on without a Kong that is down, once it has the release for its start.
        let is_whole = operation.phase == Phase::Succeeded
            && operation
                .missed_nodes()
                .iter()
                .all(|node| self.will_start_with_good_release(node));
        require(LAW, is_harmful || is_whole, || {
            format!(
                "a healthy release ended as {:?}: {:?}",
                operation.phase, operation.error
            )
        })?;
        self.count(if is_harmful {
            "harmful release stopped"
        } else {
            "healthy change ended whole"
        });
        Ok(true)
    }

    fn will_start_with_good_release(&self, id: &NodeId) -> bool {
        let plugin = plugin(TESTED_PLUGIN);
        let release = self.nodes[id].agent.ledger.proven.listed.get(&plugin);
        release.is_some_and(|release| release.digest == digest(&plugin, GOOD_VERSION))
    }

    fn resume_blind_operation(&mut self, id: &OperationId, is_harmful: bool) {
        self.count("paused, because blind");
        // A person who goes on without the check would let a harmful release through.
        if is_harmful || self.rng.random_bool(MEND_CHANCE) {
            for node in self.nodes.values_mut() {
                node.machine.clients.as_mut().unwrap().is_disk_full = false;
            }
        }
        let command = requests::resume(id, self.next_serial());
        self.propose(self.leader, vec![command], None);
    }

    /// Like [`Self::check_release`]. The undo of a harmful value is not part of the trial.
    fn check_value(&mut self, revision: u32, is_harmful: bool) -> Result<bool, Violation> {
        let configs = &self.cluster.groups[&group()].configs;
        let Some(outcome) = configs.revision(revision).unwrap().outcome() else {
            return Ok(false);
        };
        require(LAW, outcome.harm.is_some() == is_harmful, || {
            format!("its watch ended with {outcome:?}")
        })?;
        self.count(if is_harmful {
            "harmful value stopped"
        } else {
            "healthy change ended whole"
        });
        Ok(true)
    }

    fn check_cut_off_nodes(&self, subject: &Subject, faults: &[Fault]) -> CheckResult {
        let has_only_partitions = faults
            .iter()
            .all(|fault| fault.kind == FaultKind::Partition);
        if !has_only_partitions || matches!(subject, Subject::Value { .. }) {
            return Ok(());
        }
        // Each return of the link renews the lease, so the agent waits again.
        let limit_ms = MAX_UNATTENDED_MS * faults.len() as u64;
        for (id, node) in &self.nodes {
            let harmed_ms = node.machine.clients.as_ref().unwrap().harmed_ms;
            require(LAW, harmed_ms <= limit_ms, || {
                format!("{id} served harm for {harmed_ms} ms; {faults:?}")
            })?;
        }
        Ok(())
    }
}

fn has_passed_first_wave(operation: &Operation) -> bool {
    let mut waves = operation.steps_of(StepKind::Enable);
    waves.any(|wave| wave.phase == StepPhase::Done)
}
