//! Measures the processor time and memory that the agent needs to follow 10,000 requests a second.
//!
//! The agent reads Kong's access log. So this sends no requests, and appends lines to that log.

mod errors;
mod many_routes;

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::use_on_route;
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
    /r/orders/4711?expand=items HTTP/1.1\" 200 1532 \"-\" \"Mozilla/5.0 (X11; Linux x86_64; \
    rv:128.0) Gecko/20100101 Firefox/128.0\" kong_request_id: \
    \"0f3c5a0d9b7e4c2a8d6f1e3b5a7c9d0e\"\n";
/// The agent's processor time, in percent of a core.
const CPU_TARGET: Target = Target::AtMost(3.0);
/// MiB by which the agent's heap may grow.
const HEAP_GROWTH_TARGET: Target = Target::AtMost(2.0);

/// Measures with a real Kong and its Postgres server, or with the stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>) {
    measure_one_route(report, real_kong);
    many_routes::run(report, real_kong);
    errors::run(report, real_kong);
}

fn measure_one_route(report: &mut Report, real_kong: Option<RealKong<'_>>) {
    let cluster = harness::start_cluster(1, 1, real_kong);
    cluster
        .install(&plugins::working(cluster.temp(), NAME, "1.0.0"))
        .ok();
    use_on_route(&cluster, NAME);
    let mut traffic = LoggedTraffic::open(&cluster, |_| LOG_LINE.repeat(BATCH_SIZE as usize));
    let agent_pid = traffic.agent_pid;

    // Warm up, then measure without an operation.
    traffic.simulate(WINDOW);
    let heap_before = anonymous_kib(&agent_pid.to_string());
    report.check(
        "Agent at 10000 requests a second, share of a core",
        traffic.simulate(3 * WINDOW),
        "%",
        CPU_TARGET,
    );

    // Measure again during an upgrade that pauses after its canary.
    pause_upgrade(&cluster, &mut traffic);
    report.check(
        "The same while it watches a new release",
        traffic.simulate(WINDOW * 9 / 10),
        "%",
        CPU_TARGET,
    );

    traffic.simulate(3 * WINDOW);
    let growth_kib = anonymous_kib(&agent_pid.to_string()).saturating_sub(heap_before);
    report.check(
        "Growth of its heap in that time",
        growth_kib as f64 / 1024.0,
        "MiB",
        HEAP_GROWTH_TARGET,
    );
}

/// Starts an upgrade, and logs requests until it pauses after its canary. Returns its id.
fn pause_upgrade(
    cluster: &Cluster,
    traffic: &mut LoggedTraffic<impl Fn(usize) -> String>,
) -> String {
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
    loop {
        let operation = cluster.operation(id.trim());
        if operation["phase"] == "Paused" {
            return id.trim().to_owned();
        }
        assert!(operation["finished_at"].is_null(), "{operation}");
        traffic.simulate(WINDOW / 50);
    }
}

/// Appends requests to the access log of a cluster's first node.
struct LoggedTraffic<F> {
    log: File,
    agent_pid: u32,
    logged_requests: usize,
    /// Takes the number of a batch's first request, and returns the batch's lines.
    build_batch: F,
}

impl<F: Fn(usize) -> String> LoggedTraffic<F> {
    fn open(cluster: &Cluster, build_batch: F) -> Self {
        let node = &cluster.nodes()[0];
        let agent_pid = u32::try_from(node.agent_pid.as_u64().unwrap()).unwrap();
        let log = OpenOptions::new()
            .append(true)
            .open(Path::new(&node.prefix).join("logs/access.log"))
            .unwrap();
        Self {
            log,
            agent_pid,
            logged_requests: 0,
            build_batch,
        }
    }

    /// Logs requests for `duration`. Returns the agent's share of a core in that time, in percent.
    fn simulate(&mut self, duration: Duration) -> f64 {
        let start = Instant::now();
        let cpu_before = cpu_time(self.agent_pid);
        for number in 1.. {
            let batch_end = Duration::from_secs(number) * BATCH_SIZE / REQUESTS_PER_SECOND;
            if batch_end > duration {
                break;
            }
            let batch = (self.build_batch)(self.logged_requests);
            self.log.write_all(batch.as_bytes()).unwrap();
            self.logged_requests += BATCH_SIZE as usize;
            sleep(batch_end.saturating_sub(start.elapsed()));
        }
        100.0 * (cpu_time(self.agent_pid) - cpu_before).div_duration_f64(start.elapsed())
    }
}
