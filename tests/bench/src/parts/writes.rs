//! Compares committed writes and linearizable reads of three members with three members of etcd: same disk, both with TLS, as
//! many clients and connections, in turns. Each side gets requests of its own API.

mod etcd;
mod kctl;
mod load;

use std::time::Duration;

use load::{Kind, Load, LoadResult};

use crate::harness;
use crate::harness::figures::median;
use crate::harness::report::{Report, Target};

/// What is compared with etcd.
#[derive(Clone, Copy, Debug)]
enum Measure {
    /// Operations a second.
    Rate,
    /// Median latency.
    Latency,
}

/// Kind of load, number of clients, and the target for the median ratio to etcd.
const LOADS: [(Kind, usize, Measure, Target); 5] = [
    (Kind::Write, 1, Measure::Latency, Target::AtMost(1.3)),
    (Kind::Write, 16, Measure::Rate, Target::AtLeast(1.0)),
    (Kind::Write, 64, Measure::Rate, Target::AtLeast(1.3)),
    (
        Kind::Write,
        MOST_CLIENTS,
        Measure::Rate,
        Target::AtLeast(1.8),
    ),
    (Kind::Read, 64, Measure::Rate, Target::AtLeast(1.5)),
];
const MOST_CLIENTS: usize = 256;

/// Measures `rounds` of `seconds` of each load, or of those with a number of clients in `only`. Without etcd it measures only kctl.
pub fn run(report: &mut Report, rounds: usize, seconds: f64, only: &[usize]) {
    harness::runtime().block_on(async {
        let temp = harness::directory("kctl-bench-writes-");
        let ours = kctl::Kctl::start(&temp.path().join("kctl"), MOST_CLIENTS).await;
        let etcd = etcd::Etcd::start(&temp.path().join("etcd"));

        let asked = LOADS
            .into_iter()
            .filter(|(_, clients, ..)| only.is_empty() || only.contains(clients));
        for (kind, clients, measure, target) in asked {
            let load = Load {
                kind,
                clients,
                duration: Duration::from_secs_f64(seconds),
            };
            let mut own = Vec::new();
            let mut theirs = Vec::new();
            for round in 0..=rounds {
                // Each goes first in every other round, so that other work of the machine affects both equally.
                for first in [round % 2 == 0, round % 2 != 0] {
                    if first {
                        own.push(load.run(&ours).await);
                    } else if let Some(etcd) = &etcd {
                        theirs.push(load.run(etcd).await);
                    }
                }
            }
            // The first round of each only warms up caches.
            record(report, &load, measure, target, &own[1..], theirs.get(1..));
        }
    });
}

fn record(
    report: &mut Report,
    load: &Load,
    measure: Measure,
    target: Target,
    own: &[LoadResult],
    theirs: Option<&[LoadResult]>,
) {
    let values = |rounds: &[LoadResult]| -> Vec<f64> {
        let value = |round: &LoadResult| match measure {
            Measure::Rate => round.rate,
            Measure::Latency => round.latency,
        };
        rounds.iter().map(value).collect()
    };
    let (what, unit) = match (load.kind, measure) {
        (Kind::Write, Measure::Latency) => {
            (format!("Latency of a write, {} client", load.clients), "ms")
        }
        (Kind::Write, Measure::Rate) => (format!("Writes, {} clients", load.clients), "a second"),
        (Kind::Read, _) => (
            format!("Linearizable reads, {} clients", load.clients),
            "a second",
        ),
    };

    let own = values(own);
    let compared = format!("{what}: kctl ÷ etcd");
    report.figure(&format!("{what}: kctl"), median(&own), unit);
    let Some(theirs) = theirs.map(values) else {
        return report.skip(&compared, "there is no etcd on the PATH");
    };
    report.figure(&format!("{what}: etcd"), median(&theirs), unit);
    let ratios: Vec<f64> = own
        .iter()
        .zip(&theirs)
        .map(|(own, theirs)| own / theirs)
        .collect();
    report.check(&compared, median(&ratios), "×", target);
}
