//! Runs the benchmarks. It prints each figure, then all of them as a table, and exits with 1 if a
//! target is missed.
//!
//! [`parts`] has the benchmarks, and [`harness`] the code that they share. They measure the shipped
//! executable, or say where they cannot. docs/maintainers/benchmarks.md explains the figures.
//!
//! May use: `kctl-control-plane`, `kctl-views`, `kctl-admission`, `kctl-raft`, `kctl-core`,
//! `kctl-rollout`, `kctl-inside-tests`, `kctl-net`, `kctl-node-agent`, `kctl-package`,
//! `kctl-shared`, `kctl-tests`.

#![allow(
    clippy::unwrap_used,
    reason = "a benchmark that cannot go on has failed"
)]

mod harness;
mod parts;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};
use kctl_tests::cluster::use_kctl_binary;

use crate::harness::report::Report;
use crate::harness::{RealKong, commands, machine};
use crate::parts::{
    agent, configs, dashboard, declarative, everyday, fanout, local, memory, plan, rehearsal,
    resolve, rollout, start, throws, traffic, unpack, writes,
};

/// The allocator of kctl, for the parts that call its libraries in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// In the order in which they run. `plan` reads the memory of this process, so it comes before the
/// simulated agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Resident memory of an idle agent and member.
    Memory,
    /// The time that the agent adds to Kong's own commands.
    Agent,
    /// Changes of one and of ten plugins on three nodes, compared with a shell loop and with bare
    /// signals.
    Rollout,
    /// The time that a rehearsal adds to an upgrade, and that of `plugin try`.
    Rehearsal,
    /// The time that the checks on traffic add to changes, with 30 routes and light traffic.
    Everyday,
    /// The time that --local adds to an install.
    Local,
    /// How long clients get errors from an upgrade that throws.
    Throws,
    /// The processor time and memory that the agent needs to measure 10,000 requests a second.
    Traffic,
    /// The time that `run` adds to the start of a Kong with five plugins.
    Start,
    /// Comparison of thousands of plugin configurations with Kong's. Needs a real Kong.
    Configs,
    /// Changes on a Kong without a database, with 500 and 5,000 routes, compared with Kong's own
    /// loading of the file. Needs a real Kong.
    Declarative,
    /// Resolving a plugin from a rocks server as large as the public one, compared with
    /// `luarocks install`.
    Resolve,
    /// Placing a rock, compared with `luarocks install`. Calls kctl's libraries in this process.
    Unpack,
    /// The leader's decisions and a snapshot, with thousands of nodes and 50 plugins. Calls kctl's
    /// libraries in this process.
    Plan,
    /// Committed writes and linearizable reads of three members, compared with etcd.
    Writes,
    /// Thousands of simulated agents connected to one leader.
    Fanout,
    /// The first page of the dashboard with thousands of simulated agents, three of them failing.
    Dashboard,
}

/// Measure the shipped kctl. docs/maintainers/benchmarks.md explains the figures.
#[derive(Debug, Parser)]
#[command(name = "bench")]
struct Args {
    /// The parts to run; all by default.
    parts: Vec<Part>,
    /// The kctl to measure, such as that of an unpacked package; by default the one beside this
    /// program.
    #[arg(long, value_name = "PATH")]
    kctl: Option<PathBuf>,
    /// A real Kong for agent, rollout, rehearsal, everyday, local, throws, traffic, start, configs
    /// and declarative; the stand-in by default.
    #[arg(long, value_name = "PATH")]
    kong: Option<PathBuf>,
    /// Postgres server for rollout, rehearsal, everyday, local, throws, traffic, configs and
    /// declarative with a real Kong, such as postgres://kong:kong@127.0.0.1:5432.
    #[arg(long, requires = "kong", value_name = "URL")]
    pg: Option<String>,
    /// Number of rounds; by default 20 for unpack and plan, 10 for agent, start, resolve and
    /// dashboard, and 3 for the others.
    #[arg(long, value_parser = at_least(1))]
    rounds: Option<usize>,
    /// Duration of each round of writes, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Numbers of clients for writes, out of 1, 16, 64 and 256; all by default.
    #[arg(long, value_delimiter = ',')]
    clients: Vec<usize>,
    /// Numbers of agents. fanout measures with each of them, dashboard with the largest.
    #[arg(
        long,
        value_delimiter = ',',
        default_values_t = [1_000, 10_000],
        value_parser = at_least(10)
    )]
    agents: Vec<usize>,
    /// Number of nodes for plan.
    #[arg(long, default_value_t = 10_000, value_parser = at_least(10))]
    nodes: usize,
    /// Keep the cluster of dashboard running for so long after the measurement, for a look with a
    /// browser.
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    keep: u64,
}

fn at_least(least: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(least..)
}

fn main() -> ExitCode {
    // To time Kong's commands, a benchmark installs this executable as a wrapper around Kong.
    if let Some(code) = commands::run_if_called_as_kong() {
        std::process::exit(code);
    }
    let args = Args::parse();
    if let Err(why) = choose_kctl(args.kctl.as_deref()) {
        eprintln!(
            "bench: {why}; build it with `cargo build --profile dist --workspace --bin kctl`, or \
             give --kctl PATH"
        );
        return ExitCode::from(2);
    }
    if cfg!(debug_assertions) {
        eprintln!("this is a debug build, so the figures mean nothing; build with --profile dist");
    }

    let machine = machine::describe(args.kong.as_deref());
    print!("{machine}");
    let mut report = Report::default();
    for part in Part::value_variants()
        .iter()
        .filter(|part| args.parts.is_empty() || args.parts.contains(part))
    {
        report.begin(
            part.to_possible_value()
                .map(|name| name.get_name().to_owned())
                .unwrap_or_default(),
        );
        measure(*part, &args, &mut report);
    }

    print!("\n{machine}\n{report}");
    if report.meets_all_targets() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Makes the fixtures use the given kctl, or the one beside this program.
fn choose_kctl(given: Option<&Path>) -> Result<(), String> {
    let default_path = std::env::current_exe()
        .map_err(|e| e.to_string())?
        .with_file_name("kctl");
    let path = given.unwrap_or(&default_path);
    let path = path
        .canonicalize()
        .map_err(|e| format!("{}: {e}", path.display()))?;
    if !machine::first_line(&path, "--version").is_some_and(|version| version.starts_with("kctl "))
    {
        return Err(format!("{} is not kctl", path.display()));
    }

    println!("measuring {}", path.display());
    use_kctl_binary(path);
    Ok(())
}

fn measure(part: Part, args: &Args, report: &mut Report) {
    let rounds_or = |default| args.rounds.unwrap_or(default);
    let kong = args.kong.as_deref();
    let real_kong = match (kong, args.pg.as_deref()) {
        (Some(executable), Some(postgres_url)) => Some(RealKong {
            executable,
            postgres_url,
        }),
        _ => None,
    };

    match part {
        Part::Rollout
        | Part::Rehearsal
        | Part::Everyday
        | Part::Local
        | Part::Throws
        | Part::Traffic
        | Part::Configs
            if kong.is_some() && args.pg.is_none() =>
        {
            report.skip("All figures", "a real Kong needs --pg");
        }
        Part::Memory => memory::run(report),
        Part::Agent => agent::run(report, kong, rounds_or(10)),
        Part::Rollout => rollout::run(report, real_kong, rounds_or(3)),
        Part::Rehearsal => rehearsal::run(report, real_kong, rounds_or(3)),
        Part::Everyday => everyday::run(report, real_kong, rounds_or(3)),
        Part::Local => local::run(report, real_kong, rounds_or(3)),
        Part::Throws => throws::run(report, real_kong, rounds_or(3)),
        Part::Traffic => traffic::run(report, real_kong),
        Part::Start => start::run(report, kong, rounds_or(10)),
        Part::Configs => configs::run(report, real_kong, rounds_or(3)),
        Part::Declarative => declarative::run(report, real_kong, rounds_or(3)),
        Part::Resolve => resolve::run(report, rounds_or(10)),
        Part::Unpack => unpack::run(report, rounds_or(20)),
        Part::Plan => plan::run(report, rounds_or(20), args.nodes),
        Part::Writes => writes::run(report, rounds_or(3), args.seconds, &args.clients),
        Part::Fanout => {
            for count in &args.agents {
                fanout::run(report, rounds_or(3), *count);
            }
        }
        Part::Dashboard => {
            let count = args.agents.iter().copied().max().unwrap_or_default();
            dashboard::run(report, rounds_or(10), count, Duration::from_secs(args.keep));
        }
    }
}
