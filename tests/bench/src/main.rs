//! Runs the benchmarks and prints their figures. Exits with 1 if a part fails or misses a target.
//! With `--write`, [`tables`] formats the figures, [`pages`] puts them into the manual, and
//! [`saved`] keeps them for a continued run.
//!
//! [`parts`] has the benchmarks, and [`harness`] the code that they share. They measure the shipped
//! executable, or say where they cannot. docs/maintainers/benchmarks.md explains the figures.
//!
//! May use: `kctl-control-plane`, `kctl-views`, `kctl-admission`, `kctl-raft`, `kctl-state`,
//! `kctl-rollout`, `kctl-inside-tests`, `kctl-kong`, `kctl-net`, `kctl-node-agent`, `kctl-package`,
//! `kctl-protocol`, `kctl-tests`.

#![allow(
    clippy::unwrap_used,
    reason = "a benchmark that cannot go on has failed"
)]

mod harness;
mod pages;
mod parts;
mod saved;
mod tables;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, ValueEnum};
use kctl_tests::cluster::{kctl_binary, use_kctl_binary};

use crate::harness::report::Report;
use crate::harness::{RealKong, commands, machine};
use crate::parts::{
    Part, agent, configs, dashboard, declarative, everyday, fanout, local, memory, plan, rehearsal,
    resolve, rollout, start, throws, traffic, unpack, writes,
};
use crate::saved::SavedRun;
use crate::tables::Run;

/// The allocator of kctl, for the parts that call its libraries in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measure the shipped kctl. docs/maintainers/benchmarks.md explains the figures.
#[derive(Debug, Parser)]
#[command(name = "bench")]
struct Args {
    /// The parts to run; all by default.
    parts: Vec<Part>,
    /// Run all parts, and write their figures to docs/maintainers/benchmarks.md and README.md below
    /// the working directory. Parts that have finished with the same kctl on this machine are not
    /// repeated; delete target/bench-figures to start again.
    #[arg(
        long,
        requires = "pg",
        conflicts_with_all = ["parts", "seconds", "clients", "agents", "nodes", "keep"]
    )]
    write: bool,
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
    /// Number of rounds; by default 20 for unpack and plan, 10 for start, resolve and dashboard,
    /// 5 for agent, and 3 for the others. memory and traffic always run once.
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

    match check_programs(&args).and_then(|()| run_parts(&args)) {
        Ok(run) => {
            println!();
            for (part, report) in &run.reports {
                println!("{part:<12} {}", report.describe_outcome());
            }
            if run.reports.values().all(Report::is_success) {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Err(why) => {
            eprintln!("bench: {why}");
            ExitCode::from(2)
        }
    }
}

/// Finds now what would spoil a part much later.
fn check_programs(args: &Args) -> Result<(), String> {
    // The fixtures would use that Kong even where the figures name the stand-in.
    if std::env::var_os("KCTL_TEST_KONG").is_some() {
        return Err("KCTL_TEST_KONG is set; unset it and give --kong PATH".into());
    }
    if let Some(kong) = &args.kong
        && machine::first_line(kong, "version").is_none()
    {
        return Err(format!("`{} version` failed; check --kong", kong.display()));
    }
    for program in ["etcd", "luarocks"] {
        if args.write && machine::first_line(Path::new(program), "--version").is_none() {
            return Err(format!(
                "--write compares kctl with {program}; put it on the PATH"
            ));
        }
    }
    Ok(())
}

fn run_parts(args: &Args) -> Result<Run, String> {
    let mut run = Run {
        machine: machine::describe(args.kong.as_deref()),
        rounds: args.rounds,
        ..Run::default()
    };
    print!("{}", run.machine.details);
    if args.write {
        complete_and_write(&mut run, args)?;
    } else {
        for &part in Part::value_variants() {
            if args.parts.is_empty() || args.parts.contains(&part) {
                run.reports.insert(part, run_part(part, args));
            }
        }
    }
    Ok(run)
}

/// Runs the parts that have no saved figures. Writes the pages after each, in case the next hangs.
fn complete_and_write(run: &mut Run, args: &Args) -> Result<(), String> {
    let repository = Path::new(".");
    pages::check_markers(repository)?;
    let saved = SavedRun::open(repository, &kctl_binary(), &run.machine.details)?;

    let mut remaining = Vec::new();
    for &part in Part::value_variants() {
        if let Some(report) = saved.load_finished(part, part.choose_rounds(args.rounds)) {
            println!("{part}: reusing {}", saved.path(part).display());
            run.reports.insert(part, report);
        } else {
            remaining.push(part);
        }
    }
    for part in remaining {
        let report = run_part(part, args);
        saved.save(part, &report)?;
        run.reports.insert(part, report);
        if let Err(why) = pages::write(repository, run) {
            eprintln!("bench: {why}; the run continues");
        }
    }
    pages::write(repository, run)
}

fn run_part(part: Part, args: &Args) -> Report {
    println!("\n== {part}");
    let report = Report::collect(part.choose_rounds(args.rounds), |report| {
        measure(part, args, report);
    });
    println!("== {part} {}", report.describe_outcome());
    report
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
    let rounds = report.rounds;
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
        Part::Agent => agent::run(report, kong, rounds),
        Part::Rollout => rollout::run(report, real_kong, rounds),
        Part::Rehearsal => rehearsal::run(report, real_kong, rounds),
        Part::Everyday => everyday::run(report, real_kong, rounds),
        Part::Local => local::run(report, real_kong, rounds),
        Part::Throws => throws::run(report, real_kong, rounds),
        Part::Traffic => traffic::run(report, real_kong),
        Part::Start => start::run(report, kong, rounds),
        Part::Configs => configs::run(report, real_kong, rounds),
        Part::Declarative => declarative::run(report, real_kong, rounds),
        Part::Resolve => resolve::run(report, rounds),
        Part::Unpack => unpack::run(report, rounds),
        Part::Plan => plan::run(report, rounds, args.nodes),
        Part::Writes => writes::run(report, rounds, args.seconds, &args.clients),
        Part::Fanout => {
            for count in &args.agents {
                fanout::run(report, rounds, *count);
            }
        }
        Part::Dashboard => {
            let count = args.agents.iter().copied().max().unwrap_or_default();
            dashboard::run(report, rounds, count, Duration::from_secs(args.keep));
        }
    }
}
