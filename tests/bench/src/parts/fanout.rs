//! Thousands of agents on one leader: how fast a release reaches them all, what they cost the leader, and how fast they
//! reconnect after the leader is killed.

use std::time::{Duration, Instant};

use kctl_package::{LoadOptions, NoEvaluator, Package, load};
use kctl_tests::fleet::agents::Agents;
use kctl_tests::fleet::members::Members;

use crate::harness;
use crate::harness::client::Client;
use crate::harness::figures::{median, spread};
use crate::harness::plugin;
use crate::harness::report::{Report, Target};

/// Number of agents, and the seconds within which all acknowledge a release, without and with its artifact.
const ANNOUNCED: [(usize, f64, f64); 2] = [(1_000, 0.3, 1.0), (10_000, 1.0, 5.0)];
/// The leader's memory for each agent, at most, in KiB.
const MEMORY: f64 = 64.0;
/// Processor time for the heartbeats of `MANY` agents, at most, in percent of a core.
const HEARTBEATS: f64 = 25.0;
/// Up to so many agents reconnect within so many seconds.
const BACK: [(usize, f64); 2] = [(1_000, 3.0), (usize::MAX, 30.0)];
const MANY: usize = 10_000;
/// How long the cost of heartbeats is measured, with no other work.
const WATCHED: Duration = Duration::from_secs(20);

/// Measures with `count` agents; `rounds` of each kind of release.
pub fn run(report: &mut Report, rounds: usize, count: usize) {
    harness::runtime().block_on(measure(report, rounds, count));
}

async fn measure(report: &mut Report, rounds: usize, count: usize) {
    let mut check = |what: &str, value: f64, most: Option<f64>, unit: &str| {
        report.check(
            &format!("{count} simulated agents: {what}"),
            value,
            unit,
            most.map(Target::AtMost),
        );
    };
    let temp = harness::directory("kctl-bench-fanout-");
    let mut members = Members::start(&temp.path().join("members"), true);
    let leader = members.leader().await;
    let before = members.get(&leader).memory();
    let start = Instant::now();
    let agents = Agents::start(count, &members, &temp.path().join("lua"));
    agents.are_connected().await;
    check("all have joined", start.elapsed().as_secs_f64(), None, "s");

    let mut client = Client(members.connect(&leader).await.unwrap());
    for fetching in [false, true] {
        let mut acknowledged = Vec::new();
        let mut passed = Vec::new();
        for round in 0..rounds {
            let version = format!("{}.{round}.0", 1 + u32::from(fetching));
            let package = package(temp.path(), &version);
            client.upload(&package).await;
            let expected = agents.expect(&package.digest(), fetching);
            let start = Instant::now();
            let operation = client.install(&package).await;
            acknowledged.push((expected.acknowledged(count).await - start).as_secs_f64());
            passed.push((expected.passed().await - start).as_secs_f64());
            client.ended(&operation).await;
        }
        let with = if fetching { "with" } else { "without" };
        let target = ANNOUNCED.iter().find(|(agents, ..)| *agents == count);
        let target = target.map(|(_, plain, artifact)| if fetching { *artifact } else { *plain });
        check(
            &format!("all have acknowledged a release, {with} its files"),
            median(&passed),
            target,
            "s",
        );
        println!(
            "    sent by the agents after {} s, barrier passed after {} s",
            spread(&acknowledged),
            spread(&passed)
        );
    }

    assert_eq!(
        members.leader().await,
        leader,
        "the leader changed, so the figures mean nothing"
    );
    let memory = members.get(&leader).memory().saturating_sub(before) as f64 / count as f64;
    check("the leader's memory for each", memory, Some(MEMORY), "KiB");

    let computed = members.get(&leader).computed();
    tokio::time::sleep(WATCHED).await;
    let percent =
        100.0 * (members.get(&leader).computed() - computed).as_secs_f64() / WATCHED.as_secs_f64();
    check(
        "heartbeats, share of a core of the leader",
        percent,
        (count == MANY).then_some(HEARTBEATS),
        "%",
    );

    let start = Instant::now();
    members.get_mut(&leader).kill();
    agents.are_with(|url| *url != leader).await;
    let most = BACK
        .iter()
        .find(|(agents, _)| count <= *agents)
        .map(|(_, seconds)| *seconds);
    check(
        "all are back after the leader was killed",
        start.elapsed().as_secs_f64(),
        most,
        "s",
    );
    agents.stop().await;
}

fn package(root: &std::path::Path, version: &str) -> Package {
    load(
        &plugin::write(root, version),
        &LoadOptions::default(),
        &NoEvaluator,
    )
    .unwrap()
}
