//! Runs the benchmarks. It prints medians and ratios, and exits with 1 if a target is missed.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use kctl_tests::bench::writes::member;
use kctl_tests::bench::{agent, commands, configs, fanout, memory, plan, rollout, sibling, unpack, writes};

/// The allocator of a member.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The time that the agent adds to Kong's own commands.
    Agent,
    /// Placing a rock, compared with `luarocks install`.
    Unpack,
    /// Resident memory of an idle agent and member.
    Memory,
    /// Committed writes and linearizable reads of three members, compared with etcd.
    Writes,
    /// Thousands of agents connected to one leader.
    Fanout,
    /// Install and removal on three nodes, compared with Kong's own commands in them.
    Rollout,
    /// Comparison of thousands of plugin configurations with Kong's.
    Configs,
    /// The leader's decisions and a snapshot, with thousands of nodes and 50 plugins.
    Plan,
}

/// Measure what kctl costs on top of Kong's own commands. docs/benchmarks.md explains the figures.
#[derive(Debug, Parser)]
#[command(name = "bench")]
struct Args {
    /// The parts to run; all by default.
    parts: Vec<Part>,
    /// Path of a real Kong; the stand-in by default.
    #[arg(long)]
    kong: Option<PathBuf>,
    /// Postgres server for `rollout` and `configs` with a real Kong, such as postgres://kong:kong@127.0.0.1:5432.
    #[arg(long, requires = "kong")]
    pg: Option<String>,
    /// Number of rounds; by default 20 for agent, unpack and plan, and 3 for writes, fanout, rollout and configs.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Duration of each round of `writes`, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Numbers of clients for `writes`, out of 1, 16, 64 and 256; all by default.
    #[arg(long, value_delimiter = ',')]
    clients: Vec<usize>,
    /// Numbers of agents for `fanout`, measured one after the other.
    #[arg(long, value_delimiter = ',', default_values_t = [100, 1_000, 5_000, 10_000])]
    agents: Vec<usize>,
    /// Measure `fanout` without encryption.
    #[arg(long)]
    plain: bool,
    /// Numbers of nodes for `plan`, measured one after the other.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 10_000])]
    nodes: Vec<usize>,
}

fn main() -> ExitCode {
    if let Some(code) = commands::run_if_called_as_kong() {
        std::process::exit(code);
    }
    member::run_if_called_as_member();
    let args = Args::parse();
    let asked = |part: Part| args.parts.is_empty() || args.parts.contains(&part);
    let kong = || args.kong.clone().unwrap_or_else(|| sibling("kong"));
    let rounds_or = |default: u32| args.rounds.unwrap_or(default) as usize;
    let rounds = rounds_or(20);
    if cfg!(debug_assertions) {
        eprintln!("this is a debug build, so the figures mean nothing; build with --profile dist");
    }
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let mut met = runtime.block_on(async {
        let mut met = true;
        if asked(Part::Agent) {
            met &= agent::run(&kong(), rounds).await;
        }
        if asked(Part::Unpack) {
            met &= unpack::run(rounds.max(10)).await;
        }
        if asked(Part::Memory) {
            met &= memory::run();
        }
        met
    });
    // These create runtimes of their own. Memory is measured before them, while this process is still small.
    if asked(Part::Plan) {
        met &= plan::run(rounds, &args.nodes);
    }
    // With a real Kong these parts need a database.
    if asked(Part::Rollout) && (args.kong.is_none() || args.pg.is_some()) {
        met &= rollout::run(args.kong.as_deref().zip(args.pg.as_deref()), rounds_or(3));
    }
    if asked(Part::Configs) && (args.kong.is_none() || args.pg.is_some()) {
        met &= configs::run(args.kong.as_deref().zip(args.pg.as_deref()), rounds_or(3));
    }
    if asked(Part::Writes) {
        met &= writes::run(rounds_or(3), args.seconds, &args.clients);
    }
    if asked(Part::Fanout) {
        met &= fanout::run(rounds_or(3), &args.agents, !args.plain);
    }
    if met { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
