//! One run of a cluster with three members and three nodes: first with faults, then without, until
//! everything has converged.
//!
//! The real members and agents run as hosts of turmoil, a deterministic network simulator. After
//! each step of simulated time, the run injects the faults that are due and checks the invariants.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, SystemTime};

use kctl_control_plane::config::{Listen, MemberConfig};
use kctl_control_plane::ports::MemberPorts;
use kctl_control_plane::server;
use kctl_node_agent::config::{DriftPolicy, KongSection, NodeAgentConfig};
use kctl_node_agent::entry::{self, AgentPorts};
use kctl_protocol::runtime;
use kctl_protocol::time::Timestamp;
use kctl_raft::MemberAddress;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use turmoil::Sim;

use crate::chaos::{Chaos, MEMBERS, NODES, NORMAL_LATENCY, PEOPLE};
use crate::disks::MemoryDisks;
use crate::entropy;
use crate::invariants::DiskChecker;
use crate::kong::Kong;
use crate::network::SimulatedNetwork;
use crate::node::Node;
use crate::people::Person;
use crate::world::{EPOCH_MS, SharedWorld, World, lock, now_ms};

const GRPC_PORT: u16 = 7101;
const HTTP_PORT: u16 = 7102;
const RAFT_PORT: u16 = 7103;
/// Duration of one step of the simulation.
const TICK: Duration = Duration::from_millis(10);
/// Duration of the faults in milliseconds.
const CHAOS_MS: std::ops::Range<u64> = 12_000..30_000;
/// After the faults everything must converge within so many milliseconds.
const CONVERGENCE_TIMEOUT_MS: u64 = 400_000;
/// Reading the agents' state files (ledgers) is slow, so it happens once in so many steps.
const STEPS_PER_LEDGER_CHECK: u64 = 20;
/// Stack size of a run. Futures of a debug build are large.
const STACK_BYTES: usize = 64 << 20;
/// The last node has no Admin API.
const NODES_WITH_ADMIN_API: usize = 2;
const DISK_LATENCY_MS: std::ops::Range<u64> = 1..30;
/// So few entries that a member needs a snapshot after a short absence.
const SNAPSHOT_EVERY: u64 = 8;

thread_local! {
    /// The time for code that runs between two steps, outside of any host.
    static LAST_STEP_MS: Cell<u64> = const { Cell::new(EPOCH_MS) };
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// The result of a run.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    pub violated: Option<String>,
    pub trace: Vec<String>,
    pub counts: BTreeMap<String, u64>,
    /// Simulated duration in milliseconds.
    pub lasted_ms: u64,
}

/// The gRPC URL of a host.
pub fn url(host: &str) -> String {
    format!("http://{host}:{GRPC_PORT}")
}

fn clock() -> Timestamp {
    let now =
        turmoil::since_epoch().map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    Timestamp(now.unwrap_or_else(|| LAST_STEP_MS.get()))
}

/// Runs one seed on a thread of its own. The first run of a process depends only on the seed.
///
/// # Panics
/// When the thread cannot be started.
pub fn run(seed: u64) -> Outcome {
    remember_panics();
    let thread = std::thread::Builder::new()
        .name(format!("seed {seed}"))
        .stack_size(STACK_BYTES);
    let result = thread
        .spawn(move || run_seed(seed))
        .expect("a thread")
        .join();
    result.unwrap_or_else(|_| Outcome {
        violated: Some("the simulation itself panicked".into()),
        trace: Vec::new(),
        counts: BTreeMap::new(),
        lasted_ms: 0,
    })
}

/// Records every panic, because a panic in a task does not end the run.
fn remember_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            previous_hook(info);
        }));
    });
}

/// A directory for the real files of a run, in memory if possible.
fn create_run_dir() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() {
        memory.to_owned()
    } else {
        std::env::temp_dir()
    };
    tempfile::Builder::new()
        .prefix(&format!("kctl-turmoil-{}-", std::process::id()))
        .tempdir_in(parent)
        .expect("a directory")
}

fn run_seed(seed: u64) -> Outcome {
    entropy::seed_thread(seed);
    runtime::enter_simulation(clock);
    let mut rng = SmallRng::seed_from_u64(seed);
    let root = create_run_dir();
    let mut nodes = BTreeMap::new();
    for (index, name) in NODES.into_iter().enumerate() {
        let has_admin_api = index < NODES_WITH_ADMIN_API;
        let node = Node::new(name, has_admin_api, root.path());
        nodes.insert(name.to_owned(), node);
    }

    // Each part gets its own generator. Reordering these calls changes the run of every seed.
    let mut fork_rng = || SmallRng::seed_from_u64(rng.random());
    let world: SharedWorld = Arc::new(Mutex::new(World::new(fork_rng(), nodes)));
    let mut chaos = Chaos::new(fork_rng(), world.clone());
    let people = PEOPLE.map(|name| (name, fork_rng()));

    let mut sim = build_sim(seed);
    for (index, name) in MEMBERS.into_iter().enumerate() {
        let disk_latency = Duration::from_millis(fork_rng().random_range(DISK_LATENCY_MS));
        add_member(&mut sim, index as u64 + 1, name, root.path(), disk_latency);
    }
    for name in NODES {
        add_agent(&mut sim, name, root.path(), &world);
    }
    for ((name, rng), plugin) in people.into_iter().zip(["rate-guard", "audit-trail"]) {
        let person = Person::new(plugin, world.clone(), rng);
        let world = world.clone();
        sim.client(name, async move {
            if let Err(violation) = person.run().await {
                // The text of the violation already names its invariant.
                lock(&world).report_violation("", violation);
            }
            Ok(())
        });
    }

    let chaos_ms = fork_rng().random_range(CHAOS_MS);
    let violated = run_steps(&mut sim, &world, &mut chaos, chaos_ms).err();
    drop(sim);

    let mut world = lock(&world);
    Outcome {
        violated: world.violated.take().or(violated),
        trace: std::mem::take(&mut world.trace),
        counts: world
            .counts
            .iter()
            .map(|(what, n)| ((*what).to_owned(), *n))
            .collect(),
        lasted_ms: now_ms(),
    }
}

fn build_sim<'a>(seed: u64) -> Sim<'a> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(SystemTime::UNIX_EPOCH + Duration::from_millis(EPOCH_MS))
        .simulation_duration(Duration::from_hours(24))
        .tick_duration(TICK)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(NORMAL_LATENCY)
        .repair_rate(0.1)
        .tcp_capacity(4_096)
        .enable_random_order()
        .build()
}

/// Runs the simulation until all users are done.
fn run_steps(
    sim: &mut Sim<'_>,
    world: &SharedWorld,
    chaos: &mut Chaos,
    chaos_ms: u64,
) -> Result<(), String> {
    let mut checker = DiskChecker::default();
    for step in 0_u64.. {
        let are_users_done = sim.step().map_err(|e| format!("a host ended: {e}"))?;
        LAST_STEP_MS.set(u64::try_from(sim.since_epoch().as_millis()).unwrap_or(u64::MAX));

        let now = now_ms();
        let faults_stopped = lock(world).faults_stopped;
        if now < chaos_ms {
            chaos.step(sim, now);
        } else if !faults_stopped {
            chaos.stop(sim);
        }

        checker.check(
            &mut lock(world),
            step.is_multiple_of(STEPS_PER_LEDGER_CHECK),
        );
        if let Some(first) = PANICS.with_borrow_mut(|panics| panics.drain(..).next()) {
            return Err(format!("panic: {first}"));
        }
        if lock(world).violated.is_some() || are_users_done {
            return Ok(());
        }
        if now > chaos_ms + CONVERGENCE_TIMEOUT_MS {
            return Err("liveness: users still wait".into());
        }
    }
    Ok(())
}

fn add_member(sim: &mut Sim<'_>, id: u64, name: &str, root: &Path, latency: Duration) {
    let disks = Arc::new(MemoryDisks::new(latency));
    let data_dir = root.join(name);
    sim.host(name, move || {
        let config = member_config(id, data_dir.clone());
        let ports = MemberPorts {
            ends_with_command: false,
            network: Arc::new(SimulatedNetwork),
            disks: disks.clone(),
            snapshot_every: SNAPSHOT_EVERY,
            raft_runtime: None,
        };
        async move { Ok(server::run(config, ports, CancellationToken::new()).await?) }
    });
}

fn member_config(id: u64, data_dir: PathBuf) -> MemberConfig {
    let address = |name: &str| MemberAddress {
        raft: format!("http://{name}:{RAFT_PORT}"),
        grpc: url(name),
        http: format!("http://{name}:{HTTP_PORT}"),
        ..MemberAddress::default()
    };
    let any = |port| ([0, 0, 0, 0], port).into();
    MemberConfig {
        id,
        data_dir,
        insecure: true,
        join_token: None,
        tls: Default::default(),
        listen: Listen {
            grpc: any(GRPC_PORT),
            http: any(HTTP_PORT),
            raft: any(RAFT_PORT),
        },
        members: (1..)
            .zip(MEMBERS)
            .map(|(id, name): (u64, _)| (id.to_string(), address(name)))
            .collect(),
        sealing_key_file: None,
        join: None,
        node_tokens: Default::default(),
        keep_releases: None,
        webhook: None,
    }
}

fn add_agent(sim: &mut Sim<'_>, name: &str, root: &Path, world: &SharedWorld) {
    let node = name.to_owned();
    let world = world.clone();
    let root = root.join(name);
    sim.host(name, move || {
        let config = NodeAgentConfig {
            former_lua_dir: None,
            node: node.parse().expect("a valid name"),
            group: "default".parse().expect("a valid name"),
            control_plane: MEMBERS.map(url).to_vec(),
            insecure: true,
            join_token: None,
            tls: Default::default(),
            state_dir: root.join("state"),
            lua_dir: root.join("lua"),
            drift: DriftPolicy::Heal,
            kong: KongSection {
                reload_interval_ms: Some(300),
                ..KongSection::default()
            },
            signed_by: Default::default(),
            hooks: None,
            ephemeral: false,
            is_supervised: false,
            is_passive: false,
            ends_with_command: false,
            forget_after: Duration::ZERO,
        };
        let gateway = Arc::new(Kong {
            node: node.clone(),
            world: world.clone(),
        });
        let ports = AgentPorts {
            gateway,
            network: Arc::new(SimulatedNetwork),
            rejection: Default::default(),
        };
        async move { Ok(entry::run(config, ports, CancellationToken::new()).await?) }
    });
}
