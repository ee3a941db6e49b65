//! The changes of each round, and the times that they take.

use std::time::Duration;

use crate::harness::commands::{Kind, TimedCommand};
use crate::harness::figures::{median, millis};
use crate::harness::report::{Report, Target};

/// Median time that the agent may take longer than the bare loop, in milliseconds.
const TARGET: Target = Target::AtMost(50.0);
/// Commands that the bare loop runs.
const NEEDED: [Kind; 2] = [Kind::Parse, Kind::Prepare];
/// Names of the gaps before, between and after these commands.
const GAPS: [&str; 3] = [
    "before the trial (files)",
    "trial → prepare (edit)",
    "after prepare (reload, proof)",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Install,
    Upgrade,
    Remove,
}

impl Change {
    pub const ALL: [Self; 3] = [Self::Install, Self::Upgrade, Self::Remove];

    /// The version that is loaded after the change.
    pub fn version(self) -> Option<&'static str> {
        match self {
            Self::Install => Some("1.0.0"),
            Self::Upgrade => Some("2.0.0"),
            Self::Remove => None,
        }
    }
}

/// One change, made by the agent or by the bare loop.
#[derive(Clone, Debug)]
pub struct Measurement {
    pub total: f64,
    /// Milliseconds in each of the bare loop's commands; `None` if it did not run.
    commands: [Option<f64>; 2],
    gaps: [f64; 3],
    /// Additional commands.
    more: Vec<Kind>,
}

impl Measurement {
    pub fn new(from: Duration, to: Duration, ran: &[TimedCommand]) -> Self {
        let mut since = from;
        let mut commands = [None; 2];
        let mut gaps = [0.0; 3];
        let mut more = Vec::new();
        for command in ran {
            // Additional commands are work of the agent: their time counts as part of the gap in which they ran.
            let Some(at) = NEEDED
                .iter()
                .position(|kind| *kind == command.kind)
                .filter(|at| commands[*at].is_none())
            else {
                more.push(command.kind);
                continue;
            };
            gaps[at] = millis(command.from.saturating_sub(since));
            commands[at] = Some(millis(command.to - command.from));
            since = command.to;
        }
        gaps[NEEDED.len()] = millis(to.saturating_sub(since));
        Self {
            total: millis(to - from),
            commands,
            gaps,
            more,
        }
    }

    fn in_commands(&self) -> f64 {
        self.commands.iter().flatten().sum()
    }

    /// How much longer this took than `other`, without the commands that both ran.
    fn beyond(&self, other: &Self) -> f64 {
        let in_shared = self
            .commands
            .iter()
            .zip(other.commands)
            .filter_map(|(own, other)| Some((*own)? - other?));
        self.total - other.total - in_shared.sum::<f64>()
    }
}

/// Prints the times of all rounds of one change. Records what the agent adds.
pub fn record(report: &mut Report, change: Change, rounds: &[(Measurement, Measurement)]) {
    let all =
        |of: &dyn Fn(&(Measurement, Measurement)) -> f64| rounds.iter().map(of).collect::<Vec<_>>();
    let middle = |of: &dyn Fn(&(Measurement, Measurement)) -> f64| median(&all(of));
    let beyond = all(&|(agent, bare)| agent.beyond(bare));
    println!(
        "\n{change:?} ({} rounds), medians in ms            agent      bare      more",
        rounds.len()
    );
    println!(
        "  whole                                       {:9.1} {:9.1} {:9.1}",
        middle(&|(a, _)| a.total),
        middle(&|(_, b)| b.total),
        middle(&|(a, b)| a.total - b.total)
    );
    println!(
        "  Kong's commands                             {:9.1} {:9.1}",
        middle(&|(a, _)| a.in_commands()),
        middle(&|(_, b)| b.in_commands())
    );
    for (n, gap) in GAPS.iter().enumerate() {
        println!(
            "  {gap:<43} {:9.1} {:9.1} {:9.1}",
            middle(&|(a, _)| a.gaps[n]),
            middle(&|(_, b)| b.gaps[n]),
            middle(&|(a, b)| a.gaps[n] - b.gaps[n])
        );
    }
    let more: Vec<Kind> = rounds
        .iter()
        .flat_map(|(agent, _)| agent.more.clone())
        .collect();
    if !more.is_empty() {
        println!("  the agent also ran, in {} rounds: {more:?}", rounds.len());
    }
    report.check(
        &format!("{change:?}: time that the agent adds"),
        median(&beyond),
        "ms",
        TARGET,
    );
}
