//! Measures the time that `--local` adds to a change. With that flag, kctl changes one Kong without
//! a running cluster. The baseline is the same change through a member and an agent that run.

use std::fs;
use std::time::Instant;

use kctl_tests::Cluster;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::plugins;

use super::rollout::time_after_rest;
use crate::harness::figures::median_by;
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

const ADDED_SECONDS: Target = Target::AtMost(1.0);
const PLUGIN: &str = "lone";

/// The seconds of a change with `--local`, and of the same change in the cluster.
struct ChangeTimes {
    local: f64,
    cluster: f64,
}

struct Round {
    /// The first install and the upgrade.
    changes: [ChangeTimes; 2],
    status_seconds: f64,
}

/// Measures `rounds` of a first install and an upgrade, on a real Kong with its Postgres server or
/// on the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    let cluster = harness::start_cluster(1, 1, real_kong);
    let local_kong = LocalKong::from_cluster(harness::start_cluster(1, 1, real_kong));

    // The first round does not count.
    measure_round(&local_kong, &cluster);
    let rounds: Vec<Round> = (0..rounds)
        .map(|_| measure_round(&local_kong, &cluster))
        .collect();

    for (index, what) in ["First install", "Upgrade"].into_iter().enumerate() {
        let changes: Vec<_> = rounds.iter().map(|round| &round.changes[index]).collect();
        report.figure(
            &format!("{what} with --local"),
            median_by(&changes, |times| times.local),
            "s",
        );
        report.check(
            &format!("{what}: time that --local adds"),
            median_by(&changes, |times| times.local - times.cluster),
            "s",
            Some(ADDED_SECONDS),
        );
    }
    let status_seconds = median_by(&rounds, |round| round.status_seconds);
    report.figure("Status with --local", status_seconds, "s");
}

fn measure_round(local_kong: &LocalKong, cluster: &Cluster) -> Round {
    let changes = ["1.0.0", "2.0.0"].map(|version| {
        let source = plugins::working(cluster.temp(), PLUGIN, version);
        ChangeTimes {
            local: time_after_rest(|| drop(local_kong.install(&source).ok())),
            cluster: time_after_rest(|| drop(cluster.install(&source).ok())),
        }
    });

    let start = Instant::now();
    local_kong.kctl(&["status"]).ok();
    let status_seconds = start.elapsed().as_secs_f64();

    // `--local` begins every round without its directory. The cluster's agent keeps its caches.
    cluster.remove(PLUGIN).ok();
    local_kong.kctl(&["plugin", "remove", PLUGIN, "--yes"]).ok();
    fs::remove_dir_all(local_kong.directory()).unwrap();

    Round {
        changes,
        status_seconds,
    }
}
