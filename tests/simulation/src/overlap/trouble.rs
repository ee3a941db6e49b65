//! The faults of a trial with overlapping changes. Some wait for the worst moment.

use kctl_protocol::name::NodeId;
use kctl_protocol::time::Timestamp;
use kctl_state::state::clock::ClockReading;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::LAW;
use super::plot::{Action, UserChange};
use crate::chaos::{LeaderLoss, elect, random_node};
use crate::control::group;
use crate::faults::{Fault, FaultKind, advance_fault, draw_fault};
use crate::invariants::{CheckResult, Violation, require};
use crate::world::{MEMBERS, World};

/// Longer than a write is thought to take, and than a step may fail to start.
const DEAD_WRITER_ROUNDS: usize = 200;
const OUTAGE_ROUNDS: usize = 300;
/// Longer than an agent waits for a leader.
const NO_LEADER_ROUNDS: usize = 120;
/// The lease, the agent's patience, and that again while a release is watched.
const MAX_UNATTENDED_MS: u64 = 30_000;
/// With two steps in a round, a write and its report fall into different rounds.
const SLOW_AGENT_STEPS: usize = 2;
/// The simulation's time is only minutes after 1970, so a clock cannot go back further.
const CLOCK_STEPS_MS: [i64; 3] = [86_400_000, 3_600_000, -600_000];
const STEP_ROUNDS: std::ops::Range<usize> = 0..40;
const WRONG_CLOCK_CHANCE: f64 = 0.2;
const COMMON_FAULTS: [FaultKind; 3] = [
    FaultKind::AgentRestart,
    FaultKind::LeaderRestart,
    FaultKind::Partition,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ambush {
    /// The writer dies once Kong has a failing value, before its report.
    DeadWriter,
    /// All agents with an Admin API stop once the leader has found harm.
    Outage,
    /// No agent reaches a member once Kong has a failing value.
    NoLeader,
    /// The wall clocks of all members step in this round.
    MemberClocks(usize),
    /// A node restarts with another wall clock in this round.
    NodeClock(usize),
}

#[derive(Debug, Default)]
pub struct Trouble {
    /// The ambush, and whether it has struck.
    ambush: Option<(Ambush, bool)>,
    faults: Vec<Fault>,
}

impl Trouble {
    pub fn draw(world: &mut World) -> Result<Self, Violation> {
        if world.rng.random_bool(WRONG_CLOCK_CHANCE) {
            run_with_wrong_clock(world)?;
        }
        let round = world.rng.random_range(STEP_ROUNDS);
        let ambushes = [
            Ambush::DeadWriter,
            Ambush::Outage,
            Ambush::NoLeader,
            Ambush::MemberClocks(round),
            Ambush::NodeClock(round),
        ];
        let ambush = *ambushes.choose(&mut world.rng).unwrap();
        if ambush == Ambush::DeadWriter {
            world.agent_steps_per_round = SLOW_AGENT_STEPS;
        }
        let faults = world
            .rng
            .random::<bool>()
            .then(|| draw_fault(world, &COMMON_FAULTS));
        Ok(Self {
            ambush: Some((ambush, false)),
            faults: Vec::from_iter(faults),
        })
    }

    pub fn is_calm(&self) -> bool {
        self.ambush.is_none()
    }

    pub fn is_over(&self, round: usize) -> bool {
        self.faults.iter().all(|fault| fault.rounds.end < round)
    }

    pub fn advance(&mut self, world: &mut World, round: usize) -> CheckResult {
        if let Some((ambush, false)) = self.ambush
            && self.try_to_strike(world, ambush, round)
        {
            self.ambush = Some((ambush, true));
        }
        send_heartbeats(world);
        for fault in &self.faults {
            advance_fault(world, fault, round)?;
        }
        Ok(())
    }

    fn try_to_strike(&mut self, world: &mut World, ambush: Ambush, round: usize) -> bool {
        let configs = &world.cluster.groups[&group()].configs;
        let has_failing_value = !world.config_store.list_failing_routes().is_empty();
        let is_unreported = configs.newest().unwrap().applied.is_none();
        let has_found_harm = configs.revisions.iter().any(|own| own.harm().is_some());
        let nodes = world.nodes.iter();
        let (kind, nodes, rounds): (_, Vec<NodeId>, _) = match ambush {
            Ambush::DeadWriter if has_failing_value && is_unreported => {
                let writer = Vec::from_iter(configs.applier_node().cloned());
                world.count("writer died before its report");
                (FaultKind::AgentRestart, writer, DEAD_WRITER_ROUNDS)
            }
            Ambush::Outage if has_found_harm || (has_failing_value && !is_unreported) => {
                let with_api = nodes.filter(|(_, node)| node.machine.has_admin_api);
                let with_api = with_api.map(|(id, _)| id.clone()).collect();
                world.count("long outage of the Admin API");
                (FaultKind::AgentRestart, with_api, OUTAGE_ROUNDS)
            }
            Ambush::NoLeader if has_failing_value => {
                let all = nodes.map(|(id, _)| id.clone()).collect();
                (FaultKind::Partition, all, NO_LEADER_ROUNDS)
            }
            Ambush::MemberClocks(at) if at == round => {
                step_member_clocks(world);
                return true;
            }
            Ambush::NodeClock(at) if at == round => {
                let id = random_node(world);
                let step_ms = *CLOCK_STEPS_MS.choose(&mut world.rng).unwrap();
                // Only the agent's state keeps a time of its former clock.
                let last_reload = &mut world.node_mut(&id).agent.ledger.last_reload;
                *last_reload = last_reload.map(|at| at.shift_ms(step_ms));
                world.count("node's clock stepped");
                (FaultKind::AgentRestart, vec![id], 1)
            }
            _ => return false,
        };
        self.faults.push(Fault {
            kind,
            nodes,
            rounds: round..round + rounds,
            kong_rounds: 0,
        });
        true
    }

    /// If only the leader was missing, the writer has soon taken a single failing value back.
    pub fn check_unattended_harm(&self, world: &World, changes: &[UserChange]) -> CheckResult {
        let is_only_fault = self.ambush == Some((Ambush::NoLeader, true)) && self.faults.len() == 1;
        let is_only_change = |change: &UserChange| matches!(change.actions[..], [Action::Set(_)]);
        let harmful = changes.iter().filter(|change| change.is_harmful()).count();
        if !is_only_fault || harmful > 1 || !changes.iter().all(is_only_change) {
            return Ok(());
        }
        for (id, node) in &world.nodes {
            let harmed_ms = node.machine.clients.as_ref().unwrap().harmed_ms;
            require(LAW, harmed_ms <= MAX_UNATTENDED_MS, || {
                format!("{id} served harm for {harmed_ms} ms without a leader")
            })?;
        }
        Ok(())
    }
}

/// The leader's heartbeats carry the cluster's clock.
fn send_heartbeats(world: &mut World) {
    let now = world.now;
    world.members[world.leader].adjust_clock(now);
    let time: Timestamp = world.members[world.leader].clock_reading.at(now);
    for member in &mut world.members {
        member.clock_reading.set(time, now);
    }
}

fn step_member_clocks(world: &mut World) {
    world.count("member's clock stepped");
    for member in 0..MEMBERS {
        world.members[member].wall_lead_ms = *CLOCK_STEPS_MS.choose(&mut world.rng).unwrap();
    }
}

/// Runs all members a day ahead, and then corrects their clocks while they are stopped.
fn run_with_wrong_clock(world: &mut World) -> CheckResult {
    for wall_lead_ms in [CLOCK_STEPS_MS[0], 0] {
        for member in &mut world.members {
            member.catch_up(&world.log);
            member.wall_lead_ms = wall_lead_ms;
            member.clock_reading = ClockReading::default();
            member.adjust_clock(world.now);
        }
        world.count("all members restarted");
        elect(world, LeaderLoss::Crashed)?;
        send_heartbeats(world);
        // Any command stamps the state with the leader's time.
        let command = kctl_state::state::Command::AcceptDenials {
            group: group(),
            revisions: <_>::default(),
            reason: String::new(),
        };
        world.propose(world.leader, vec![command], None);
        world.converge()?;
    }
    Ok(())
}
