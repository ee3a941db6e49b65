//! Splits the time of a plugin change into Kong's commands and the gaps around them. Compares the
//! agent with the *baseline* (printed as "bare"), a loop that runs only the unavoidable commands.
//!
//! ```text
//! gap 0 | kong config parse | gap 1 | kong prepare | gap 2
//! ```

use std::time::Duration;

use crate::harness::commands::{Kind, TimedCommand};
use crate::harness::figures::{median_by, millis};
use crate::harness::node::ConfigSource;
use crate::harness::report::{Report, Target};

/// Median time that the agent may take longer than the baseline, in milliseconds.
const TARGET: Target = Target::AtMost(50.0);
/// The commands that the baseline runs.
const BASELINE_COMMANDS: [Kind; 2] = [Kind::Parse, Kind::Prepare];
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

/// The same change, measured once on each side.
#[derive(Debug)]
pub struct Round {
    pub agent: Measurement,
    pub baseline: Measurement,
}

/// The times of one change, in milliseconds.
#[derive(Clone, Debug)]
pub struct Measurement {
    pub total: f64,
    /// After `total`, the baseline has waited this long for Kong's event broker.
    pub broker_wait: f64,
    /// The time in each of [`BASELINE_COMMANDS`]; `None` if it did not run.
    commands: [Option<f64>; 2],
    gaps: [f64; 3],
    extra_commands: Vec<Kind>,
}

impl Measurement {
    /// Divides the time from `start` to `end` among the commands that ran in it, and the gaps.
    pub fn new(start: Duration, end: Duration, timed_commands: &[TimedCommand]) -> Self {
        let mut gap_start = start;
        let mut commands: [Option<f64>; 2] = [None; 2];
        let mut gaps = [0.0; 3];
        let mut extra_commands = Vec::new();
        for command in timed_commands {
            let position = BASELINE_COMMANDS
                .iter()
                .position(|kind| *kind == command.kind);
            let index = match position {
                Some(index) if commands[index].is_none() => index,
                // Any other command, or a second run, is extra work of the agent. Its time counts
                // as part of the gap in which it ran.
                _ => {
                    extra_commands.push(command.kind);
                    continue;
                }
            };
            gaps[index] = millis(command.start.saturating_sub(gap_start));
            commands[index] = Some(millis(command.end - command.start));
            gap_start = command.end;
        }
        gaps[BASELINE_COMMANDS.len()] = millis(end.saturating_sub(gap_start));
        Self {
            total: millis(end - start),
            broker_wait: 0.0,
            commands,
            gaps,
            extra_commands,
        }
    }

    fn time_in_commands(&self) -> f64 {
        self.commands.iter().flatten().sum()
    }

    /// How much longer this took than `other`, without the commands that both ran.
    fn overhead_over(&self, other: &Self) -> f64 {
        let mut difference_in_commands = 0.0;
        for times in self.commands.into_iter().zip(other.commands) {
            if let (Some(own_time), Some(other_time)) = times {
                difference_in_commands += own_time - other_time;
            }
        }
        self.total - other.total - difference_in_commands
    }
}

/// Prints the times of all rounds of one change. Records what the agent adds.
pub fn record(
    report: &mut Report,
    label: &str,
    config: ConfigSource,
    change: Change,
    rounds: &[Round],
) {
    println!(
        "\n{change:?} ({} rounds), medians in ms            agent      bare      more",
        rounds.len()
    );
    println!(
        "  whole                                       {:9.1} {:9.1} {:9.1}",
        median_by(rounds, |round| round.agent.total),
        median_by(rounds, |round| round.baseline.total),
        median_by(rounds, |round| round.agent.total - round.baseline.total)
    );
    println!(
        "  Kong's commands                             {:9.1} {:9.1}",
        median_by(rounds, |round| round.agent.time_in_commands()),
        median_by(rounds, |round| round.baseline.time_in_commands())
    );
    for (n, gap) in GAPS.iter().enumerate() {
        println!(
            "  {gap:<43} {:9.1} {:9.1} {:9.1}",
            median_by(rounds, |round| round.agent.gaps[n]),
            median_by(rounds, |round| round.baseline.gaps[n]),
            median_by(rounds, |round| round.agent.gaps[n] - round.baseline.gaps[n])
        );
    }

    let extra_commands: Vec<Kind> = rounds
        .iter()
        .flat_map(|round| round.agent.extra_commands.clone())
        .collect();
    if !extra_commands.is_empty() {
        println!(
            "  the agent also ran, in {} rounds: {extra_commands:?}",
            rounds.len()
        );
    }

    report.check(
        &format!("{change:?}, {label}: time that the agent adds"),
        median_by(rounds, |round| round.agent.overhead_over(&round.baseline)),
        "ms",
        TARGET,
    );
    // A correct script waits too, or its new workers could miss a posted configuration.
    if config == ConfigSource::Posted && change != Change::Remove {
        let added = median_by(rounds, |Round { agent, baseline }| {
            agent.overhead_over(baseline) - baseline.broker_wait
        });
        let label = format!("{change:?}, {label}: the same if the loop waits for the broker");
        report.check(&label, added, "ms", TARGET);
    }
}
