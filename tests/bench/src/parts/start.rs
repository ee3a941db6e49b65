//! Measures the time that `kctl node-agent run` adds to the start of a Kong with five plugins.
//! The baseline is the same Kong alone. A start ends when the Admin API answers.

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
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_mins(2);

/// Measures `rounds` of both starts, with a real Kong or the stand-in.
pub fn run(report: &mut Report, real_kong: Option<&Path>, rounds: usize) {
    let cluster = Cluster::start(3, 1);
    let sources = PLUGINS.map(|name| plugins::working(cluster.temp(), name, "1.0.0"));
    for source in &sources {
        cluster.install(source).ok();
    }

    let mut baseline_times = Vec::new();
    let mut supervised_times = Vec::new();
    // The first round does not count.
    for round in 0..=rounds {
        let baseline_ms = measure_kong_alone(&cluster, round, real_kong, &sources);
        let pod = create_pod(&cluster, &format!("run-{round}"));
        let supervised_ms = measure(
            &pod,
            pod.supervised_command(&start_command(&pod, real_kong)),
        );
        if round > 0 {
            baseline_times.push(baseline_ms);
            supervised_times.push(supervised_ms);
        }
    }

    let overheads: Vec<f64> = supervised_times
        .iter()
        .zip(&baseline_times)
        .map(|(with, without)| with - without)
        .collect();
    report.figure(
        "Start of Kong alone, with five plugins",
        median(&baseline_times),
        "ms",
    );
    report.check("Time that `run` adds", median(&overheads), "ms", TARGET);
}

fn start_command<'a>(pod: &'a Pod, real_kong: Option<&'a Path>) -> [&'a str; 2] {
    [
        real_kong.map_or(pod.kong(), |kong| kong.to_str().unwrap()),
        "start",
    ]
}

/// A pod without a database, so that a real Kong needs none.
fn create_pod(cluster: &Cluster, id: &str) -> Pod {
    let mut pod = Pod::new(cluster, id);
    pod.variables
        .retain(|(name, _)| !name.starts_with("KONG_PG_"));
    pod.set_variable("KONG_DATABASE", "off");
    pod
}

/// Measures a Kong that loads the plugins directly from their sources.
fn measure_kong_alone(
    cluster: &Cluster,
    round: usize,
    real_kong: Option<&Path>,
    sources: &[PathBuf],
) -> f64 {
    let mut pod = create_pod(cluster, &format!("alone-{round}"));
    let path: String = sources
        .iter()
        .map(|source| format!("{}/?.lua;", source.display()))
        .collect();
    pod.set_variable("KONG_LUA_PACKAGE_PATH", &format!("{path};"));
    pod.set_variable("KONG_PLUGINS", &format!("bundled,{}", PLUGINS.join(",")));
    measure(&pod, pod.command(&start_command(&pod, real_kong)))
}

/// Milliseconds until Kong's Admin API answers with all plugins.
fn measure(pod: &Pod, command: Command) -> f64 {
    let start = Instant::now();
    let mut container = pod.spawn(command);
    let loaded_plugins = loop {
        if let Some(loaded_plugins) = pod.loaded_plugins() {
            break loaded_plugins;
        }
        assert!(container.is_running(), "Kong did not start");
        assert!(start.elapsed() < TIMEOUT, "Kong did not start");
        std::thread::sleep(POLL_INTERVAL);
    };
    let elapsed_ms = millis(start.elapsed());

    assert!(
        PLUGINS
            .iter()
            .all(|name| loaded_plugins.get(name).is_some()),
        "{loaded_plugins}"
    );
    kctl_tests::process::signal(&container.master_pid(), "TERM");
    container.wait_for_exit();
    elapsed_ms
}
