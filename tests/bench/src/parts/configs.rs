//! Measures `kctl diff` with thousands of plugin configurations: its time, and the agent's memory.
//!
//! Each configuration has a route of its own. A first measurement with few configurations shows how
//! much of the memory depends on their number.

use std::ops::Range;
use std::time::Instant;

use kctl_tests::cluster::{Cluster, get};
use kctl_tests::resources::status_kib;
use kctl_tests::{DevNode, plugins};
use serde_json::{Value, json};

use super::rehearsal::routes;
use super::rollout::by_hand::reload_by_signal;
use crate::harness::figures::{median, millis};
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

pub(super) const FEW: usize = 500;
pub(super) const MANY: usize = 5_000;
/// Milliseconds of `kctl diff` with many configurations.
const DIFF_TARGET: Target = Target::AtMost(2_000.0);
/// Memory that the agent may use more with many configurations than with a few, in MiB.
const MEMORY_GROWTH_TARGET: Target = Target::AtMost(28.0);
pub(super) const NAME: &str = "compared";

/// Measures `rounds` of `kctl diff` on a real Kong with its Postgres server.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    // The stand-in rewrites its whole store for each entity, so thousands of them take many
    // minutes.
    if real_kong.is_none() {
        return report.skip("All figures", "needs --kong and --pg");
    }

    let cluster = harness::start_cluster(1, 1, real_kong);
    let node = cluster.nodes().remove(0);
    cluster
        .install(&plugins::working(cluster.temp(), NAME, "1.0.0"))
        .ok();

    create_routes(&cluster, &node, 0..FEW);
    let few = measure(&cluster, &node, FEW, rounds);
    create_routes(&cluster, &node, FEW..MANY);
    let many = measure(&cluster, &node, MANY, rounds);

    report.check(
        &format!("`kctl diff` of {MANY} configurations"),
        many.diff_ms,
        "ms",
        DIFF_TARGET,
    );
    report.figure("Reading the same from Kong", many.read_ms, "ms");
    report.figure("The agent's peak memory", many.agent_peak_mib, "MiB");
    report.check(
        &format!("Of that, more than with {FEW} configurations"),
        many.agent_peak_mib - few.agent_peak_mib,
        "MiB",
        MEMORY_GROWTH_TARGET,
    );
}

struct Measurement {
    diff_ms: f64,
    /// The time to read the same configurations directly from the Admin API.
    read_ms: f64,
    agent_peak_mib: f64,
}

/// Applies `count` configurations, then compares them with Kong's `rounds` times.
fn measure(cluster: &Cluster, node: &DevNode, count: usize, rounds: usize) -> Measurement {
    let admin = &node.admin;
    let file = cluster.temp().join("kong.json");
    std::fs::write(&file, build_deck_file(count).to_string()).unwrap();
    let file = file.to_str().unwrap();
    // A rehearsal would count for the peak memory of the comparison.
    cluster
        .kctl(&["apply", "-f", file, "-y", "--no-traffic-check"])
        .ok();

    let mut diff_times = Vec::new();
    let mut read_times = Vec::new();
    for _ in 0..rounds {
        let start = Instant::now();
        let output = cluster.kctl(&["diff", "-f", file, "--exit-code"]);
        diff_times.push(millis(start.elapsed()));
        output.ok();

        let start = Instant::now();
        read_all_configs(admin);
        read_times.push(millis(start.elapsed()));
    }

    Measurement {
        diff_ms: median(&diff_times),
        read_ms: median(&read_times),
        agent_peak_mib: status_kib(&node.agent_pid.to_string(), "VmHWM") as f64 / 1024.0,
    }
}

fn create_routes(cluster: &Cluster, node: &DevNode, numbers: Range<usize>) {
    routes::import(cluster, numbers, routes::build_route);
    // An import does not notify the node.
    reload_by_signal(cluster, node, NAME, "1.0.0");
}

/// Builds a decK file that configures the plugin on the first `count` routes.
pub(super) fn build_deck_file(count: usize) -> Value {
    let mut plugins = Vec::new();
    for n in 0..count {
        let config = json!({"header": format!("x-{n}")});
        plugins.push(json!({"name": NAME, "route": format!("r{n}"), "config": config}));
    }
    json!({"_format_version": "3.0", "plugins": plugins})
}

fn read_all_configs(admin: &str) {
    let mut next_page = Some("/plugins?size=1000".to_owned());
    while let Some(path) = next_page {
        let (_, page) = get(&format!("{admin}{path}")).unwrap();
        next_page = page["next"].as_str().map(str::to_owned);
    }
}
