//! Installs a plugin on three nodes, uses it and removes it. Compares the time with that of Kong's own commands.

use std::path::Path;
use std::time::Duration;

use super::commands::{RecordingKong, TimedCommand, now};
use super::figures::{median, millis};
use super::report::{Report, Target};
use crate::cluster::Cluster;
use crate::plugins;
use crate::shapes::{attach, use_on_route};

/// How long a change may take, as a multiple of the longest chain of Kong's commands in it.
const TARGET: Target = Target::AtMost(1.3);
const NAME: &str = "rolled";

/// Measures `rounds` of install and removal, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real: Option<(&Path, &str)>, rounds: usize) {
    let temp = super::directory("kctl-bench-rollout-");
    let prefix = temp.path().to_owned();
    let (cluster, kong) = match real {
        Some((kong, postgres)) => {
            let recorded = RecordingKong::new(kong, temp.path().join("bin"), prefix);
            (super::cluster(3, 3, Some((&recorded.bin(), postgres))), recorded)
        }
        None => {
            let cluster = Cluster::start(3, 3);
            let recorded = RecordingKong::instead(cluster.dir.join("bin"), prefix);
            (cluster, recorded)
        }
    };
    let plugin = plugins::good(cluster.temp(), NAME, "1.0.0");
    let (mut installs, mut removals) = (Vec::new(), Vec::new());
    // The first round does not count.
    for round in 0..=rounds {
        let install = measure(&kong, || assert_eq!(cluster.install(&plugin).code, 0));
        if round == 0 {
            use_on_route(&cluster, NAME);
        } else {
            attach(&cluster, NAME);
        }
        let removal = measure(&kong, || assert_eq!(cluster.remove(NAME).code, 0));
        if round > 0 {
            installs.push(install);
            removals.push(removal);
        }
    }

    // The stand-in's commands take almost no time, so with it there is no target.
    let target = real.map(|_| TARGET);
    record(report, "Install on three nodes", &installs, target);
    record(report, "Removal of a plugin in use", &removals, target);
}

/// Milliseconds that a user waits for the change, and those of the longest chain of Kong's commands in it.
fn measure(kong: &RecordingKong, change: impl FnOnce()) -> (f64, f64) {
    kong.take();
    let from = now();
    change();
    (millis(now() - from), millis(longest_chain(&kong.take())))
}

fn record(report: &mut Report, what: &str, rounds: &[(f64, f64)], target: Option<Target>) {
    let seconds: Vec<f64> = rounds.iter().map(|(whole, _)| whole / 1000.0).collect();
    let ratios: Vec<f64> = rounds.iter().map(|(whole, commands)| whole / commands).collect();
    report.figure(what, median(&seconds), "s");
    if target.is_some() {
        report.check(&format!("{what} ÷ Kong's commands in it"), median(&ratios), "×", target);
    }
}

/// The longest time spent in commands that ran one after the other, on one node or across nodes.
fn longest_chain(ran: &[TimedCommand]) -> Duration {
    let mut sorted = ran.to_vec();
    sorted.sort_by_key(|ran| ran.to);
    let mut chains: Vec<(Duration, Duration)> = Vec::new();
    for ran in &sorted {
        let before = chains.iter().filter(|(end, _)| *end <= ran.from).map(|(_, length)| *length).max();
        chains.push((ran.to, before.unwrap_or_default() + (ran.to - ran.from)));
    }
    chains.into_iter().map(|(_, length)| length).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::commands::Kind;

    #[test]
    fn commands_side_by_side_count_once() {
        let ran = |from, to| TimedCommand {
            kind: Kind::Other,
            from: Duration::from_secs(from),
            to: Duration::from_secs(to),
        };
        assert_eq!(longest_chain(&[]), Duration::ZERO);
        let chain = longest_chain(&[ran(0, 3), ran(1, 2), ran(3, 5), ran(2, 9), ran(9, 10)]);
        assert_eq!(chain, Duration::from_secs(9), "1 to 2, 2 to 9, 9 to 10");
    }
}
