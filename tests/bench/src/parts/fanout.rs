//! Thousands of agents on one leader: how fast a release reaches them all, what they cost the
//! leader, and how fast they reconnect after the leader is killed.
//!
//! The agents are simulated. Each one *acknowledges* a release in its report. Once the leader has
//! processed all of these, the install passes its *barrier* and goes on to the next step.

use std::path::Path;
use std::time::{Duration, Instant};

use kctl_inside_tests::fleet::agents::{Agents, Download};
use kctl_inside_tests::fleet::members::Members;
use kctl_package::{LoadOptions, NoEvaluator, Package, load};
use kctl_tests::resources::ChildGuard;

use crate::harness;
use crate::harness::client::Client;
use crate::harness::figures::{format_spread, median};
use crate::harness::plugin;
use crate::harness::report::{Report, Target};

/// The two fleet sizes that have targets.
const SMALL_FLEET: usize = 1_000;
const LARGE_FLEET: usize = 10_000;
const MAX_LEADER_KIB_PER_AGENT: f64 = 64.0;
/// Processor time for the heartbeats of a large fleet, in percent of a core.
const MAX_HEARTBEAT_PERCENT: f64 = 25.0;
/// How long the cost of heartbeats is measured, with no other work.
const IDLE_WINDOW: Duration = Duration::from_secs(20);

/// The target for the time in which `count` agents acknowledge a release.
fn max_release_seconds(count: usize, download: Download) -> Option<f64> {
    match (count, download) {
        (SMALL_FLEET, Download::Skip) => Some(0.3),
        (SMALL_FLEET, Download::Fetch) => Some(1.0),
        (LARGE_FLEET, Download::Skip) => Some(1.0),
        (LARGE_FLEET, Download::Fetch) => Some(5.0),
        _ => None,
    }
}

/// The target for the time in which `count` agents reconnect.
fn max_reconnect_seconds(count: usize) -> f64 {
    if count <= SMALL_FLEET { 3.0 } else { 30.0 }
}

/// Measures with `count` agents; `rounds` of each kind of release.
pub fn run(report: &mut Report, rounds: usize, count: usize) {
    harness::runtime().block_on(measure(report, rounds, count));
}

async fn measure(report: &mut Report, rounds: usize, count: usize) {
    let mut check = |what: &str, value: f64, limit: Option<f64>, unit: &str| {
        report.check(
            &format!("{count} simulated agents: {what}"),
            value,
            unit,
            limit.map(Target::AtMost),
        );
    };

    // All agents join.
    let temp = harness::create_temp_dir("kctl-bench-fanout-");
    let mut members = Members::start(&temp.path().join("members"), true);
    let leader = members.leader().await;
    let memory_before = members.process(&leader).anonymous_kib();
    let start = Instant::now();
    let agents = Agents::start(count, &members, &temp.path().join("lua"));
    agents.wait_until_connected().await;
    check("all have joined", start.elapsed().as_secs_f64(), None, "s");

    // Releases reach them, first without and then with the download of the artifact.
    let mut client = Client(members.connect(&leader).await.unwrap());
    for download in [Download::Skip, Download::Fetch] {
        let ReleaseTimes {
            ack_seconds,
            barrier_seconds,
        } = time_releases(&mut client, &agents, count, download, rounds, temp.path()).await;
        let with = match download {
            Download::Skip => "without",
            Download::Fetch => "with",
        };
        check(
            &format!("all have acknowledged a release, {with} its files"),
            median(&barrier_seconds),
            max_release_seconds(count, download),
            "s",
        );
        println!(
            "    sent by the agents after {} s, barrier passed after {} s",
            format_spread(&ack_seconds),
            format_spread(&barrier_seconds)
        );
    }

    // The idle agents cost the leader memory and processor time.
    assert_eq!(
        members.leader().await,
        leader,
        "the leader changed, so the figures mean nothing"
    );
    let memory = members
        .process(&leader)
        .anonymous_kib()
        .saturating_sub(memory_before) as f64
        / count as f64;
    check(
        "the leader's memory for each",
        memory,
        Some(MAX_LEADER_KIB_PER_AGENT),
        "KiB",
    );

    let percent = measure_cpu_percent(members.process(&leader)).await;
    check(
        "heartbeats, share of a core of the leader",
        percent,
        (count == LARGE_FLEET).then_some(MAX_HEARTBEAT_PERCENT),
        "%",
    );

    // They reconnect after the leader has died.
    let start = Instant::now();
    members.process_mut(&leader).kill();
    agents.wait_until_connected_to(|url| *url != leader).await;
    check(
        "all are back after the leader was killed",
        start.elapsed().as_secs_f64(),
        Some(max_reconnect_seconds(count)),
        "s",
    );
    agents.stop().await;
}

/// The seconds from the install request to two later moments, with one value for each round.
struct ReleaseTimes {
    /// Until the last agent has sent its acknowledgement.
    ack_seconds: Vec<f64>,
    /// Until the leader has passed the barrier.
    barrier_seconds: Vec<f64>,
}

/// Installs a new version of the plugin on all `count` agents in each round.
async fn time_releases(
    client: &mut Client,
    agents: &Agents,
    count: usize,
    download: Download,
    rounds: usize,
    sources: &Path,
) -> ReleaseTimes {
    // The two series of releases must not share a version.
    let major_version = match download {
        Download::Skip => 1,
        Download::Fetch => 2,
    };
    let mut ack_seconds = Vec::new();
    let mut barrier_seconds = Vec::new();
    for round in 0..rounds {
        let package = build_package(sources, &format!("{major_version}.{round}.0"));
        client.upload(&package).await;
        let release = agents.expect_release(&package.digest(), download);

        let start = Instant::now();
        let operation = client.install(&package).await;
        let acknowledged_at = release.wait_for_acknowledgements(count).await;
        ack_seconds.push((acknowledged_at - start).as_secs_f64());
        let barrier_passed_at = release.wait_for_barrier().await;
        barrier_seconds.push((barrier_passed_at - start).as_secs_f64());
        client.wait_for_success(&operation).await;
    }
    ReleaseTimes {
        ack_seconds,
        barrier_seconds,
    }
}

async fn measure_cpu_percent(process: &ChildGuard) -> f64 {
    let cpu_before = process.cpu_time();
    tokio::time::sleep(IDLE_WINDOW).await;
    100.0 * (process.cpu_time() - cpu_before).as_secs_f64() / IDLE_WINDOW.as_secs_f64()
}

fn build_package(root: &Path, version: &str) -> Package {
    load(
        &plugin::write(root, version),
        &LoadOptions::default(),
        &NoEvaluator,
    )
    .unwrap()
}
