//! Starts a Kong with five plugins under `run`, and the same Kong alone. Compares the times until each one answers.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kctl_tests::cluster::Cluster;
use kctl_tests::container::Pod;
use kctl_tests::plugins;

use crate::harness::figures::{median, millis};
use crate::harness::report::{Report, Target};

/// Milliseconds that `run` may add.
const TARGET: Target = Target::AtMost(1000.0);
const PLUGINS: [&str; 5] = ["first", "second", "third", "fourth", "fifth"];
const POLL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(120);

/// Measures `rounds` of both starts, with a real Kong or the stand-in.
pub fn run(report: &mut Report, real: Option<&Path>, rounds: usize) {
    let cluster = Cluster::start(3, 1);
    let sources = PLUGINS.map(|name| plugins::good(cluster.temp(), name, "1.0.0"));
    sources
        .iter()
        .for_each(|source| drop(cluster.install(source).ok()));

    let mut alone = Vec::new();
    let mut supervised = Vec::new();
    // The first round does not count.
    for round in 0..=rounds {
        let direct = without_run(&cluster, round, real, &sources);
        let pod = pod(&cluster, &format!("run-{round}"));
        let under_run = measure(&pod, pod.under_run(&start(&pod, real)));
        if round > 0 {
            alone.push(direct);
            supervised.push(under_run);
        }
    }

    let added: Vec<f64> = supervised
        .iter()
        .zip(&alone)
        .map(|(with, without)| with - without)
        .collect();
    report.figure(
        "Start of Kong alone, with five plugins",
        median(&alone),
        "ms",
    );
    report.check("Time that `run` adds", median(&added), "ms", TARGET);
}

fn start<'a>(pod: &'a Pod, real: Option<&'a Path>) -> [&'a str; 2] {
    [
        real.map_or(pod.kong(), |kong| kong.to_str().unwrap()),
        "start",
    ]
}

/// A pod without a database, so that a real Kong needs none.
fn pod(cluster: &Cluster, id: &str) -> Pod {
    let mut pod = Pod::new(cluster, id);
    pod.variables
        .retain(|(name, _)| !name.starts_with("KONG_PG_"));
    pod.set("KONG_DATABASE", "off");
    pod
}

fn without_run(cluster: &Cluster, round: usize, real: Option<&Path>, sources: &[PathBuf]) -> f64 {
    let mut pod = pod(cluster, &format!("alone-{round}"));
    let path: String = sources
        .iter()
        .map(|source| format!("{}/?.lua;", source.display()))
        .collect();
    pod.set("KONG_LUA_PACKAGE_PATH", &format!("{path};"));
    pod.set("KONG_PLUGINS", &format!("bundled,{}", PLUGINS.join(",")));
    measure(&pod, pod.command(&start(&pod, real)))
}

/// Milliseconds until Kong's Admin API answers with all plugins.
fn measure(pod: &Pod, command: Command) -> f64 {
    let from = Instant::now();
    let mut container = pod.spawn(command);
    let loaded = loop {
        match pod.loaded() {
            Some(loaded) => break loaded,
            None => assert!(
                container.is_running() && from.elapsed() < TIMEOUT,
                "Kong did not start"
            ),
        }
        std::thread::sleep(POLL);
    };
    let took = millis(from.elapsed());

    assert!(
        PLUGINS.iter().all(|name| loaded.get(name).is_some()),
        "{loaded}"
    );
    kctl_tests::process::signal(&container.master(), "TERM");
    container.exit_code();
    took
}
