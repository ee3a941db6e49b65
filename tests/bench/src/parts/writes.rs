//! Compares committed writes and linearizable reads of three members with three members of etcd:
//! same disk, both with TLS, as many clients and connections, in turns. Each side gets requests of
//! its own API.

mod etcd;
mod kctl;
mod load;

use std::time::Duration;

use self::load::{Kind, Load, LoadResult};
use crate::harness;
use crate::harness::figures::median;
use crate::harness::report::{Report, Target};

/// What is compared with etcd.
#[derive(Clone, Copy, Debug)]
enum Metric {
    /// Operations a second.
    Rate,
    /// Median latency.
    Latency,
}

impl Metric {
    fn values(self, rounds: &[LoadResult]) -> Vec<f64> {
        rounds
            .iter()
            .map(|round| match self {
                Self::Rate => round.rate,
                Self::Latency => round.latency,
            })
            .collect()
    }
}

/// A load, and the target for the median ratio of kctl to etcd under it.
struct Case {
    kind: Kind,
    clients: usize,
    metric: Metric,
    target: Target,
}

const CASES: [Case; 5] = [
    Case {
        kind: Kind::Write,
        clients: 1,
        metric: Metric::Latency,
        target: Target::AtMost(1.3),
    },
    Case {
        kind: Kind::Write,
        clients: 16,
        metric: Metric::Rate,
        target: Target::AtLeast(1.0),
    },
    Case {
        kind: Kind::Write,
        clients: 64,
        metric: Metric::Rate,
        target: Target::AtLeast(1.3),
    },
    Case {
        kind: Kind::Write,
        clients: MAX_CLIENTS,
        metric: Metric::Rate,
        target: Target::AtLeast(1.8),
    },
    Case {
        kind: Kind::Read,
        clients: 64,
        metric: Metric::Rate,
        target: Target::AtLeast(1.5),
    },
];
const MAX_CLIENTS: usize = 256;

/// Measures `rounds` of `seconds` of each load, or of those with a number of clients in
/// `client_counts`. Without etcd it measures only kctl.
pub fn run(report: &mut Report, rounds: usize, seconds: f64, client_counts: &[usize]) {
    harness::runtime().block_on(async {
        let temp = harness::create_temp_dir("kctl-bench-writes-");
        let kctl = kctl::Kctl::start(&temp.path().join("kctl"), MAX_CLIENTS).await;
        let etcd = etcd::Etcd::start(&temp.path().join("etcd"));

        for case in CASES {
            if !client_counts.is_empty() && !client_counts.contains(&case.clients) {
                continue;
            }
            let load = Load {
                kind: case.kind,
                clients: case.clients,
                duration: Duration::from_secs_f64(seconds),
            };
            let mut kctl_results = Vec::new();
            let mut etcd_results = Vec::new();
            for round in 0..=rounds {
                // Each goes first in every other round, so that other work of the machine affects
                // both equally.
                let is_kctl_first = round % 2 == 0;
                if is_kctl_first {
                    kctl_results.push(load.run(&kctl).await);
                }
                if let Some(etcd) = &etcd {
                    etcd_results.push(load.run(etcd).await);
                }
                if !is_kctl_first {
                    kctl_results.push(load.run(&kctl).await);
                }
            }
            // The first round of each only warms up caches.
            record(report, &case, &kctl_results[1..], etcd_results.get(1..));
        }
    });
}

fn record(
    report: &mut Report,
    case: &Case,
    kctl_results: &[LoadResult],
    etcd_results: Option<&[LoadResult]>,
) {
    let (what, unit) = match (case.kind, case.metric) {
        (Kind::Write, Metric::Latency) => {
            (format!("Latency of a write, {} client", case.clients), "ms")
        }
        (Kind::Write, Metric::Rate) => (format!("Writes, {} clients", case.clients), "a second"),
        (Kind::Read, _) => (
            format!("Linearizable reads, {} clients", case.clients),
            "a second",
        ),
    };

    let kctl_values = case.metric.values(kctl_results);
    let ratio_label = format!("{what}: kctl ÷ etcd");
    report.figure(&format!("{what}: kctl"), median(&kctl_values), unit);
    let Some(etcd_results) = etcd_results else {
        return report.skip(&ratio_label, "there is no etcd on the PATH");
    };

    let etcd_values = case.metric.values(etcd_results);
    report.figure(&format!("{what}: etcd"), median(&etcd_values), unit);
    let ratios: Vec<f64> = kctl_values
        .iter()
        .zip(&etcd_values)
        .map(|(kctl, etcd)| kctl / etcd)
        .collect();
    report.check(&ratio_label, median(&ratios), "×", case.target);
}
