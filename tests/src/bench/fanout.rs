//! Thousands of agents on one leader: how fast a release reaches them all, what they cost the leader, and how fast they
//! reconnect after the leader is killed.

pub mod agent;
mod client;
pub mod members;

use std::time::{Duration, Instant};

use kctl_package::{LoadOptions, NoEvaluator, Package, load};

use super::figures::{median, spread, verdict};
use super::plugin;
use agent::Agents;
use client::Client;
use members::Members;

/// Number of agents, and the seconds within which all acknowledge a release, without and with its artifact.
const ANNOUNCED: [(usize, f64, f64); 2] = [(1_000, 0.3, 1.0), (10_000, 1.0, 5.0)];
/// With encryption, opening connections may take so many times as long. Each fetched artifact needs one.
const HANDSHAKES: f64 = 3.0;
/// The leader's memory for each agent, at most, in KiB.
const MEMORY: f64 = 64.0;
/// Processor time for the heartbeats of `MANY` agents, at most, in percent of a core.
const HEARTBEATS: f64 = 25.0;
/// Up to so many agents reconnect within so many seconds.
const BACK: [(usize, f64); 2] = [(1_000, 3.0), (usize::MAX, 30.0)];
const MANY: usize = 10_000;
/// How long the cost of heartbeats is measured, with no other work.
const WATCHED: Duration = Duration::from_secs(20);

/// Measures with each number of agents. Returns whether the targets are met.
pub fn run(rounds: usize, counts: &[usize], encrypted: bool) -> bool {
    let open = super::process::raise_open_files();
    let runtime = super::runtime();
    let met: Vec<bool> = counts
        .iter()
        .map(|count| {
            assert!(open > 2 * *count as u64, "{count} agents need more than {open} open files: ulimit -Hn");
            runtime.block_on(one(rounds, *count, encrypted))
        })
        .collect();
    met.into_iter().all(|met| met)
}

async fn one(rounds: usize, count: usize, encrypted: bool) -> bool {
    let how = if encrypted { "" } else { ", without encryption" };
    println!("\nfanout: {count} agents, 3 members{how}");
    let opening = if encrypted { HANDSHAKES } else { 1.0 };
    let mut met = true;
    let mut check = |what: &str, value: f64, most: Option<f64>, unit: &str| {
        let wanted =
            most.map(|most| format!("; at most {most} {}", verdict(value <= most))).unwrap_or_default();
        met &= most.is_none_or(|most| value <= most);
        println!("  {what:<50} {value:9.2} {unit}{wanted}");
    };
    let temp = super::directory("kctl-bench-fanout-");
    let mut members = Members::start(&temp.path().join("members"), encrypted);
    let leader = members.leader().await;
    let before = members.get(&leader).memory();
    let start = Instant::now();
    let agents = Agents::start(count, &members, &temp.path().join("lua"));
    agents.are_with(|url| *url == leader).await;
    check("all have joined", start.elapsed().as_secs_f64(), None, "s");

    let mut client = Client(members.connect(&leader).await.unwrap());
    for fetching in [false, true] {
        let (mut acknowledged, mut passed) = (Vec::new(), Vec::new());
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
        let (with, most) = if fetching { ("with its artifact", 2) } else { ("without its artifact", 1) };
        let target = ANNOUNCED.iter().find(|(agents, ..)| *agents == count);
        let target = target.map(|(_, plain, artifact)| if most == 2 { *artifact * opening } else { *plain });
        check(&format!("release announced → all acknowledged, {with}"), median(&passed), target, "s");
        println!(
            "    sent by the agents after {} s, barrier passed after {} s",
            spread(&acknowledged),
            spread(&passed)
        );
    }
    let memory = members.get(&leader).memory().saturating_sub(before) as f64 / count as f64;
    check("leader's memory for an agent", memory, Some(MEMORY), "KiB");

    let computed = members.get(&leader).computed();
    tokio::time::sleep(WATCHED).await;
    let percent = 100.0 * (members.get(&leader).computed() - computed).as_secs_f64() / WATCHED.as_secs_f64();
    check("heartbeats, of one core", percent, (count == MANY).then_some(HEARTBEATS), "%");

    let start = Instant::now();
    members.get_mut(&leader).kill();
    agents.are_with(|url| *url != leader).await;
    let most = BACK.iter().find(|(agents, _)| count <= *agents).map(|(_, seconds)| *seconds * opening);
    check("all reconnected after the leader was killed", start.elapsed().as_secs_f64(), most, "s");
    agents.stop().await;
    met
}

fn package(root: &std::path::Path, version: &str) -> Package {
    load(&plugin::write(root, version), &LoadOptions::default(), &NoEvaluator).unwrap()
}
