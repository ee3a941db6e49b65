//! Injects random faults into the network, the hosts and the Kongs, and schedules a repair for
//! each.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use turmoil::Sim;

use crate::link::Condition;
use crate::network::link_to;
use crate::world::{SharedWorld, lock};

pub const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
pub const NODES: [&str; 3] = ["n1", "n2", "n3"];
pub const PEOPLE: [&str; 2] = ["ann", "bob"];

/// Milliseconds between two faults.
const PAUSE_MS: Range<u64> = 200..1_600;
/// Maximum latency of a message while the network is slow, and normally.
const SLOW_LATENCY: Duration = Duration::from_millis(600);
pub const NORMAL_LATENCY: Duration = Duration::from_millis(20);
/// Snapshots and artifacts have only some kilobytes here, so these two ranges are small too.
const SLOW_BYTES_PER_SECOND: Range<u32> = 1_000..20_000;
const CUT_AFTER_BYTES: Range<usize> = 0..4_000;

// The names under which faults are counted and traced.
const PARTITION: &str = "two hosts cut off from each other";
const ONE_WAY_PARTITION: &str = "messages lost in one direction";
const ISOLATION: &str = "a host cut off from all others";
const HELD_MESSAGES: &str = "messages held back";
const BROKEN_CONNECTIONS: &str = "connections break at random";
const SLOW_NETWORK: &str = "a slow network";
const SLOW_LINK: &str = "a slow link that buffers";
const CUT_STREAMS: &str = "streams are cut";
const HOST_CRASH: &str = "a host crashes";
const KONG_STOP: &str = "Kong stops";

/// The probability of each fault in percent.
const FAULT_PERCENTAGES: [(&str, i32); 10] = [
    (PARTITION, 16),
    (ONE_WAY_PARTITION, 8),
    (ISOLATION, 10),
    (HELD_MESSAGES, 10),
    (BROKEN_CONNECTIONS, 6),
    (SLOW_NETWORK, 6),
    (SLOW_LINK, 6),
    (CUT_STREAMS, 8),
    (HOST_CRASH, 20),
    (KONG_STOP, 10),
];

/// Faults that must happen at least once in a set of runs.
pub const FAULT_KINDS: [&str; 10] = [
    PARTITION,
    ONE_WAY_PARTITION,
    ISOLATION,
    HELD_MESSAGES,
    BROKEN_CONNECTIONS,
    SLOW_NETWORK,
    SLOW_LINK,
    CUT_STREAMS,
    HOST_CRASH,
    KONG_STOP,
];

#[derive(Clone, Copy, Debug)]
enum Repair {
    Reconnect(&'static str, &'static str),
    ReleaseMessages(&'static str, &'static str),
    Rejoin(&'static str),
    ResetFailRate,
    ResetLatency,
    RestoreLink(&'static str),
    RestartHost(&'static str),
    StartKong(&'static str),
}

#[derive(Debug)]
pub struct Chaos {
    rng: SmallRng,
    next_fault_ms: u64,
    /// Repairs by time, then in the order of the faults.
    repairs: BTreeMap<(u64, u64), Repair>,
    repairs_scheduled: u64,
    world: SharedWorld,
}

fn hosts() -> impl Iterator<Item = &'static str> {
    MEMBERS.into_iter().chain(NODES).chain(PEOPLE)
}

impl Chaos {
    pub fn new(rng: SmallRng, world: SharedWorld) -> Self {
        Self {
            rng,
            next_fault_ms: 0,
            repairs: BTreeMap::new(),
            repairs_scheduled: 0,
            world,
        }
    }

    fn pick(&mut self, from: &[&'static str]) -> &'static str {
        from[self.rng.random_range(0..from.len())]
    }

    fn pick_fault(&mut self) -> &'static str {
        let mut roll: i32 = self.rng.random_range(0..100);
        for (fault, percentage) in FAULT_PERCENTAGES {
            if roll < percentage {
                return fault;
            }
            roll -= percentage;
        }
        unreachable!("the percentages add up to 100")
    }

    /// Schedules `repair` after a random delay in the range `delay_ms`.
    fn schedule_repair(&mut self, now: u64, delay_ms: Range<u64>, repair: Repair) {
        self.repairs_scheduled += 1;
        self.repairs.insert(
            (
                now + self.rng.random_range(delay_ms),
                self.repairs_scheduled,
            ),
            repair,
        );
    }

    fn record_fault(&self, fault: &'static str, targets: &str) {
        let mut world = lock(&self.world);
        world.count(fault);
        world.log(format!("{fault} {targets}"));
    }

    /// Makes the repairs and faults that are due at `now`, in milliseconds of the run.
    pub fn step(&mut self, sim: &mut Sim<'_>, now: u64) {
        while let Some(due) = self.repairs.first_entry().filter(|e| e.key().0 <= now) {
            let repair = due.remove();
            self.apply_repair(sim, repair);
        }
        if now >= self.next_fault_ms {
            self.next_fault_ms = now + self.rng.random_range(PAUSE_MS);
            self.inject_fault(sim, now);
        }
    }

    /// Repairs everything and ends the faults.
    pub fn stop(&mut self, sim: &mut Sim<'_>) {
        for repair in std::mem::take(&mut self.repairs).into_values() {
            self.apply_repair(sim, repair);
        }
        let all: Vec<_> = hosts().collect();
        for (n, a) in all.iter().enumerate() {
            for b in &all[n + 1..] {
                sim.release(*a, *b);
                sim.repair(*a, *b);
            }
        }
        let mut world = lock(&self.world);
        world.faults_stopped = true;
        world.log("the faults stop");
    }

    fn inject_fault(&mut self, sim: &mut Sim<'_>, now: u64) {
        let all: Vec<_> = hosts().collect();
        let a = self.pick(&all);
        let b = self.pick(&all);
        let pair = format!("{a} {b}");
        match self.pick_fault() {
            PARTITION if a != b => {
                sim.partition(a, b);
                self.record_fault(PARTITION, &pair);
                self.schedule_repair(now, 300..6_000, Repair::Reconnect(a, b));
            }
            ONE_WAY_PARTITION if a != b => {
                sim.partition_oneway(a, b);
                self.record_fault(ONE_WAY_PARTITION, &pair);
                self.schedule_repair(now, 300..6_000, Repair::Reconnect(a, b));
            }
            ISOLATION => {
                hosts()
                    .filter(|other| *other != a)
                    .for_each(|other| sim.partition(a, other));
                self.record_fault(ISOLATION, a);
                self.schedule_repair(now, 300..6_000, Repair::Rejoin(a));
            }
            HELD_MESSAGES if a != b => {
                sim.hold(a, b);
                self.record_fault(HELD_MESSAGES, &pair);
                self.schedule_repair(now, 200..4_000, Repair::ReleaseMessages(a, b));
            }
            BROKEN_CONNECTIONS => {
                sim.set_fail_rate(0.02);
                self.record_fault(BROKEN_CONNECTIONS, "");
                self.schedule_repair(now, 300..3_000, Repair::ResetFailRate);
            }
            SLOW_NETWORK => {
                sim.set_max_message_latency(SLOW_LATENCY);
                self.record_fault(SLOW_NETWORK, "");
                self.schedule_repair(now, 500..4_000, Repair::ResetLatency);
            }
            SLOW_LINK => {
                let bytes_per_second = self.rng.random_range(SLOW_BYTES_PER_SECOND);
                self.impair_link(SLOW_LINK, Condition::Slow { bytes_per_second }, now);
            }
            CUT_STREAMS => {
                let after_bytes = self.rng.random_range(CUT_AFTER_BYTES);
                self.impair_link(CUT_STREAMS, Condition::Cutting { after_bytes }, now);
            }
            HOST_CRASH => {
                let daemons: Vec<_> = MEMBERS.into_iter().chain(NODES).collect();
                let host = self.pick(&daemons);
                if sim.is_host_running(host) {
                    sim.crash(host);
                    self.record_fault(HOST_CRASH, host);
                    self.schedule_repair(now, 50..7_000, Repair::RestartHost(host));
                }
            }
            KONG_STOP => {
                let node = self.pick(&NODES);
                let mut world = lock(&self.world);
                if world.node(node).kong.is_up {
                    world.node(node).kong.stop();
                    drop(world);
                    self.record_fault(KONG_STOP, node);
                    self.schedule_repair(now, 100..6_000, Repair::StartKong(node));
                }
            }
            // The fault needs two hosts, but the same one was drawn twice.
            _ => {}
        }
    }

    /// Impairs the link to a member, because only members are dialled.
    fn impair_link(&mut self, fault: &'static str, condition: Condition, now: u64) {
        let member = self.pick(&MEMBERS);
        link_to(member).state().condition = condition;
        self.record_fault(fault, &format!("{member} {condition:?}"));
        self.schedule_repair(now, 500..8_000, Repair::RestoreLink(member));
    }

    fn apply_repair(&mut self, sim: &mut Sim<'_>, repair: Repair) {
        match repair {
            Repair::Reconnect(a, b) => sim.repair(a, b),
            Repair::ReleaseMessages(a, b) => sim.release(a, b),
            Repair::Rejoin(a) => hosts().filter(|b| *b != a).for_each(|b| sim.repair(a, b)),
            Repair::ResetFailRate => sim.set_fail_rate(0.0),
            Repair::ResetLatency => sim.set_max_message_latency(NORMAL_LATENCY),
            Repair::RestoreLink(member) => link_to(member).state().condition = Condition::Healthy,
            Repair::RestartHost(host) => {
                sim.bounce(host);
                lock(&self.world).log(format!("{host} starts again"));
            }
            Repair::StartKong(name) => self.start_kong(name),
        }
    }

    fn start_kong(&self, name: &str) {
        let mut world = lock(&self.world);
        world.check_before_load(name);
        let in_use = world.in_use();
        let runs = world.node(name).start(&in_use);
        world.check_after_load(name);
        world.log(format!(
            "Kong of {name} {}",
            if runs { "starts" } else { "does not start" }
        ));
    }
}
