//! Measures the processor time and memory that the agent needs to follow 10,000 requests a second.
//!
//! The agent reads Kong's access log. So this sends no requests, and appends lines to that log.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kctl_tests::kong_nodes::{str_field, use_on_route};
use kctl_tests::plugins;
use kctl_tests::resources::{anonymous_kib, cpu_time};

use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

const NAME: &str = "moody";
const REQUESTS_PER_SECOND: u32 = 10_000;
/// Requests that are logged at once.
const BATCH_SIZE: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);
const LOG_LINE: &str = "203.0.113.7 - - [27/Dec/2026:10:00:00 +0000] \"GET \
    /orders/4711?expand=items HTTP/1.1\" 200 1532 \"-\" \"Mozilla/5.0 (X11; Linux x86_64; \
    rv:128.0) Gecko/20100101 Firefox/128.0\" kong_request_id: \
    \"0f3c5a0d9b7e4c2a8d6f1e3b5a7c9d0e\"\n";
/// The agent's processor time, in percent of a core.
const CPU_TARGET: Target = Target::AtMost(3.0);
/// MiB by which the agent's heap may grow.
const HEAP_GROWTH_TARGET: Target = Target::AtMost(2.0);

/// Measures with a real Kong and its Postgres server, or with the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>) {
    let cluster = harness::start_cluster(1, 1, real_kong);
    cluster
        .install(&plugins::working(cluster.temp(), NAME, "1.0.0"))
        .ok();
    use_on_route(&cluster, NAME);
    let node = &cluster.nodes()[0];
    let agent_pid = u32::try_from(node["agent_pid"].as_u64().unwrap()).unwrap();
    let mut log = OpenOptions::new()
        .append(true)
        .open(Path::new(str_field(node, "prefix")).join("logs/access.log"))
        .unwrap();

    // Warm up, then measure without an operation.
    simulate_traffic(&mut log, agent_pid, WINDOW);
    let heap_before = anonymous_kib(&agent_pid.to_string());
    report.check(
        "Agent at 10000 requests a second, share of a core",
        simulate_traffic(&mut log, agent_pid, 3 * WINDOW),
        "%",
        CPU_TARGET,
    );

    // Measure again during an upgrade that pauses after its canary.
    let upgrade = plugins::working(cluster.temp(), NAME, "1.1.0");
    let source = upgrade.to_str().unwrap();
    let id = cluster
        .kctl(&[
            "plugin",
            "install",
            source,
            "--all-nodes",
            "--pause-after",
            "canary",
            "--detach",
        ])
        .ok();
    while cluster.operation(id.trim())["phase"] != "Paused" {
        simulate_traffic(&mut log, agent_pid, WINDOW / 50);
    }
    report.check(
        "The same while it watches a new release",
        simulate_traffic(&mut log, agent_pid, WINDOW * 9 / 10),
        "%",
        CPU_TARGET,
    );

    simulate_traffic(&mut log, agent_pid, 3 * WINDOW);
    let growth_kib = anonymous_kib(&agent_pid.to_string()).saturating_sub(heap_before);
    report.check(
        "Growth of its heap in that time",
        growth_kib as f64 / 1024.0,
        "MiB",
        HEAP_GROWTH_TARGET,
    );
}

/// Logs requests for `duration`. Returns the agent's share of a core in that time, in percent.
fn simulate_traffic(log: &mut File, agent_pid: u32, duration: Duration) -> f64 {
    let batch = LOG_LINE.repeat(BATCH_SIZE as usize);
    let start = Instant::now();
    let cpu_before = cpu_time(agent_pid);
    for number in 1.. {
        let batch_end = Duration::from_secs(number) * BATCH_SIZE / REQUESTS_PER_SECOND;
        if batch_end > duration {
            break;
        }
        log.write_all(batch.as_bytes()).unwrap();
        sleep(batch_end.saturating_sub(start.elapsed()));
    }
    100.0 * (cpu_time(agent_pid) - cpu_before).div_duration_f64(start.elapsed())
}
