//! Installs a plugin on three nodes, uses it and removes it. Compares the time with that of Kong's own commands.

use std::path::Path;
use std::time::Duration;

use super::commands::{RecordingKong, TimedCommand, now};
use super::figures::{median, millis, spread, verdict};
use crate::cluster::Cluster;
use crate::plugins;
use crate::shapes::{attach, use_on_route};

/// How long a change may take, as a multiple of the longest chain of Kong's commands in it.
const TARGET: f64 = 1.3;
const NAME: &str = "rolled";

/// Measures `rounds` of install and removal, on a real Kong with its Postgres server or on the stand-in. Returns
/// whether both meet the target.
pub fn run(real: Option<(&Path, &str)>, rounds: usize) -> bool {
    let temp = super::directory("kctl-bench-rollout-");
    let prefix = temp.path().to_owned();
    let (cluster, kong) = match real {
        Some((kong, postgres)) => {
            let recorded = RecordingKong::new(kong, temp.path().join("bin"), prefix);
            let bin = recorded.bin();
            let args = ["--kong", bin.to_str().unwrap(), "--pg", postgres];
            (Cluster::start_with(3, 3, &args), recorded)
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
    println!("\nrollout on three nodes ({rounds} rounds), medians in ms    whole  Kong's commands  ratio");
    let met = report("install", &installs) & report("removal of a plugin in use", &removals);
    // The stand-in's commands take almost no time, so with it there is no target.
    let judged = real.is_some();
    if judged {
        println!("  at most {TARGET} {}", verdict(met));
    }
    met || !judged
}

/// Milliseconds that a user waits for the change, and those of the longest chain of Kong's commands in it.
fn measure(kong: &RecordingKong, change: impl FnOnce()) -> (f64, f64) {
    kong.take();
    let from = now();
    change();
    (millis(now() - from), millis(longest_chain(&kong.take())))
}

fn report(what: &str, rounds: &[(f64, f64)]) -> bool {
    let (whole, commands): (Vec<f64>, Vec<f64>) = rounds.iter().copied().unzip();
    let ratios: Vec<f64> = rounds.iter().map(|(whole, commands)| whole / commands).collect();
    println!("  {what:<49} {:9.1} {:16.1}  {}", median(&whole), median(&commands), spread(&ratios));
    median(&ratios) <= TARGET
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
