//! The benchmarks: one module for each part that users name on the command line.
//!
//! Each has a function `run`, which sets up what it needs, measures, and adds rows to the report.

pub mod agent;
pub mod configs;
pub mod dashboard;
pub mod declarative;
pub mod everyday;
pub mod fanout;
pub mod local;
pub mod memory;
pub mod plan;
pub mod rehearsal;
pub mod resolve;
pub mod rollout;
pub mod start;
pub mod throws;
pub mod traffic;
pub mod unpack;
pub mod writes;

use std::fmt::{self, Display};

use clap::ValueEnum;

/// In the order in which they run: the README's figures first. `plan` reads the memory of this
/// process, so it comes before the simulated agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Part {
    /// Changes with 30 routes and light traffic: with the checks, without them, and by hand.
    Everyday,
    /// How long clients get errors from an upgrade that throws.
    Throws,
    /// Changes of one and of ten plugins on three nodes, compared with a shell loop and with bare
    /// signals.
    Rollout,
    /// The time that --local adds to an install.
    Local,
    /// Resident memory of an idle agent and member.
    Memory,
    /// The time that the agent adds to Kong's own commands.
    Agent,
    /// The processor time and memory that the agent needs to measure 10,000 requests a second.
    Traffic,
    /// The time that `run` adds to the start of a Kong with five plugins.
    Start,
    /// Resolving a plugin from a rocks server as large as the public one, compared with
    /// `luarocks install`.
    Resolve,
    /// Placing a rock, compared with `luarocks install`. Calls kctl's libraries in this process.
    Unpack,
    /// The time that a rehearsal adds to an upgrade, and that of `plugin try`.
    Rehearsal,
    /// Comparison of thousands of plugin configurations with Kong's. Needs a real Kong.
    Configs,
    /// Changes on a Kong without a database, with 500 and 5,000 routes, compared with Kong's own
    /// loading of the file. Needs a real Kong.
    Declarative,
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

impl Part {
    /// `requested` is the value of `--rounds`.
    pub fn choose_rounds(self, requested: Option<usize>) -> usize {
        match self {
            Self::Memory | Self::Traffic => 1,
            Self::Unpack | Self::Plan => requested.unwrap_or(20),
            Self::Start | Self::Resolve | Self::Dashboard => requested.unwrap_or(10),
            Self::Agent => requested.unwrap_or(5),
            _ => requested.unwrap_or(3),
        }
    }
}

impl Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().unwrap().get_name())
    }
}
