//! Compares thousands of plugin configurations with those that Kong has, and reads the memory that it costs the agent.

use std::path::Path;
use std::time::Instant;

use kctl_tests::cluster::{get, request};
use kctl_tests::plugins;
use kctl_tests::resources::field;
use reqwest::Method;
use serde_json::json;

use crate::harness;
use crate::harness::figures::{median, millis};
use crate::harness::report::{Report, Target};

const FEW: usize = 500;
const MANY: usize = 5_000;
/// Milliseconds of `kctl diff` with many configurations.
const LONGEST: Target = Target::AtMost(2_000.0);
/// Memory that the agent may use more with many configurations than with a few, in MiB.
const MORE: Target = Target::AtMost(28.0);
const NAME: &str = "compared";

/// Measures `rounds` of `kctl diff` on a real Kong with its Postgres server.
pub fn run(report: &mut Report, real: Option<(&Path, &str)>, rounds: usize) {
    // The stand-in rewrites its whole store for each entity, so thousands of them take many minutes.
    if real.is_none() {
        return report.skip("All figures", "needs --kong and --pg");
    }

    let cluster = harness::cluster(1, 1, real);
    let node = cluster.nodes().remove(0);
    let admin = node["admin"].as_str().unwrap().to_owned();
    assert_eq!(
        cluster
            .install(&plugins::good(cluster.temp(), NAME, "1.0.0"))
            .code,
        0
    );
    request(
        Method::PUT,
        &format!("{admin}/services/s"),
        Some(json!({"url": "http://127.0.0.1:9"})),
    )
    .unwrap();

    let mut made = 0;
    let mut measure = |count: usize| {
        for n in made..count {
            let body = json!({"paths": [format!("/r{n}")]});
            let (code, _) = request(
                Method::PUT,
                &format!("{admin}/services/s/routes/r{n}"),
                Some(body),
            )
            .unwrap();
            assert!(code < 300, "{code}");
        }
        made = count;
        let entry = |n| json!({"name": NAME, "route": format!("r{n}"), "config": {"header": format!("x-{n}")}});
        let plugins: Vec<_> = (0..count).map(entry).collect();
        let file = cluster.temp().join("kong.json");
        std::fs::write(
            &file,
            json!({"_format_version": "3.0", "plugins": plugins}).to_string(),
        )
        .unwrap();
        let file = file.to_str().unwrap();
        let ran = cluster.kctl(&["apply", "-f", file, "-y"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        let mut diffs = Vec::new();
        let mut reads = Vec::new();
        for _ in 0..rounds {
            let begun = Instant::now();
            let ran = cluster.kctl(&["diff", "-f", file, "--exit-code"]);
            diffs.push(millis(begun.elapsed()));
            assert_eq!(ran.code, 0, "{ran:?}");
            let begun = Instant::now();
            let mut next = Some("/plugins?size=1000".to_owned());
            while let Some(path) = next {
                next = get(&format!("{admin}{path}")).unwrap().1["next"]
                    .as_str()
                    .map(str::to_owned);
            }
            reads.push(millis(begun.elapsed()));
        }
        let peak = field(&node["agent_pid"].to_string(), "VmHWM") as f64 / 1024.0;
        (median(&diffs), median(&reads), peak)
    };
    let (.., few) = measure(FEW);
    let (diff, read, many) = measure(MANY);

    report.check(
        &format!("`kctl diff` of {MANY} configurations"),
        diff,
        "ms",
        LONGEST,
    );
    report.figure("Reading the same from Kong", read, "ms");
    report.figure("The agent's peak memory", many, "MiB");
    report.check(
        &format!("Of that, more than with {FEW} configurations"),
        many - few,
        "MiB",
        MORE,
    );
}
