//! Compares changes with `--local` with the same changes through a member and an agent that are already running.

use std::fs;
use std::path::Path;
use std::time::Instant;

use kctl_tests::lone::LoneKong;
use kctl_tests::plugins;

use super::rollout::timed;
use crate::harness;
use crate::harness::figures::median;
use crate::harness::report::{Report, Target};

const ADDED_SECONDS: Target = Target::AtMost(1.0);

/// The seconds of a change with `--local`, and of the same in the cluster.
type Pair = (f64, f64);

/// Measures `rounds` of a first install and an upgrade, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real: Option<(&Path, &str)>, rounds: usize) {
    let cluster = harness::cluster(1, 1, real);
    let lone = LoneKong::of(harness::cluster(1, 1, real));
    let change = |version: &str| {
        let source = plugins::good(cluster.temp(), "lone", version);
        (
            timed(|| drop(lone.install(&source).ok())),
            timed(|| drop(cluster.install(&source).ok())),
        )
    };

    // Every round begins without a directory. The cluster's agent has its caches from the round before.
    let round = |_| {
        let pairs = [change("1.0.0"), change("2.0.0")];
        let start = Instant::now();
        lone.kctl(&["status"]).ok();
        let status = start.elapsed().as_secs_f64();

        cluster.remove("lone").ok();
        lone.kctl(&["plugin", "remove", "lone", "--yes"]).ok();
        fs::remove_dir_all(lone.directory()).unwrap();
        (pairs, status)
    };
    let (pairs, status): (Vec<[Pair; 2]>, Vec<f64>) = (0..=rounds)
        .map(round)
        .collect::<Vec<_>>()
        .into_iter()
        .skip(1)
        .unzip();

    for (index, what) in ["First install", "Upgrade"].into_iter().enumerate() {
        let middle = |of: fn(Pair) -> f64| {
            median(
                &pairs
                    .iter()
                    .map(|round| of(round[index]))
                    .collect::<Vec<_>>(),
            )
        };
        report.figure(
            &format!("{what} with --local"),
            middle(|(local, _)| local),
            "s",
        );
        report.check(
            &format!("{what}: time that --local adds"),
            middle(|(local, cluster)| local - cluster),
            "s",
            Some(ADDED_SECONDS),
        );
    }
    report.figure("Status with --local", median(&status), "s");
}
