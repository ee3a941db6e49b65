//! What it costs the agent to measure 10,000 requests a second.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kctl_tests::plugins;
use kctl_tests::resources::{computed, memory};
use kctl_tests::shapes::{text, use_on_route};

use crate::harness;
use crate::harness::report::{Report, Target};

const NAME: &str = "moody";
const RATE: u32 = 10_000;
/// Requests that are logged at once.
const BATCH: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);
const LINE: &str = "203.0.113.7 - - [27/Dec/2026:10:00:00 +0000] \"GET /orders/4711?expand=items HTTP/1.1\" 200 1532 \"-\" \
                    \"Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\" \
                    kong_request_id: \"0f3c5a0d9b7e4c2a8d6f1e3b5a7c9d0e\"\n";
/// Percent of a core, and MiB by which the agent's heap may grow.
const PROCESSOR: Target = Target::AtMost(3.0);
const GROWTH: Target = Target::AtMost(2.0);

/// Measures with a real Kong and its Postgres server, or with the stand-in.
pub fn run(report: &mut Report, real: Option<(&Path, &str)>) {
    let cluster = harness::cluster(1, 1, real);
    cluster
        .install(&plugins::good(cluster.temp(), NAME, "1.0.0"))
        .ok();
    use_on_route(&cluster, NAME);
    let node = &cluster.nodes()[0];
    let agent = u32::try_from(node["agent_pid"].as_u64().unwrap()).unwrap();
    let mut log = OpenOptions::new()
        .append(true)
        .open(Path::new(text(node, "prefix")).join("logs/access.log"))
        .unwrap();

    // The agent's share of a core, in percent, while the log grows.
    let batch = LINE.repeat(BATCH as usize);
    let mut load = |time: Duration| {
        let began = Instant::now();
        let before = computed(agent);
        for due in (1..)
            .map(|number| Duration::from_secs(number) * BATCH / RATE)
            .take_while(|due| *due <= time)
        {
            log.write_all(batch.as_bytes()).unwrap();
            sleep(due.saturating_sub(began.elapsed()));
        }
        100.0 * (computed(agent) - before).div_duration_f64(began.elapsed())
    };

    load(WINDOW);
    let heap = memory(&agent.to_string());
    report.check(
        "Agent at 10000 requests a second, share of a core",
        load(3 * WINDOW),
        "%",
        PROCESSOR,
    );

    let upgrade = plugins::good(cluster.temp(), NAME, "1.1.0");
    let flags = ["--all-nodes", "--pause-after", "canary", "--detach"];
    let id = cluster
        .kctl(
            &[
                &["plugin", "install", upgrade.to_str().unwrap()],
                &flags[..],
            ]
            .concat(),
        )
        .ok();
    while cluster.operation(id.trim())["phase"] != "Paused" {
        load(WINDOW / 50);
    }
    report.check(
        "The same while it watches a new release",
        load(WINDOW * 9 / 10),
        "%",
        PROCESSOR,
    );

    load(3 * WINDOW);
    let grown = memory(&agent.to_string()).saturating_sub(heap);
    report.check(
        "Growth of its heap in that time",
        grown as f64 / 1024.0,
        "MiB",
        GROWTH,
    );
}
