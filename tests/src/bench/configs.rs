//! Compares thousands of plugin configurations with those that Kong has, and reads the memory that it costs the agent.

use std::path::Path;
use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::json;

use super::figures::{median, millis, verdict};
use super::memory::Agent;
use super::process::field;
use crate::cluster::{Cluster, get, request};
use crate::plugins;

const FEW: usize = 500;
const MANY: usize = 5_000;
/// How long `kctl diff` may take with many configurations.
const LONGEST: Duration = Duration::from_secs(2);
/// Memory that the agent may use more with many configurations than with a few, in KiB.
const MORE: u64 = 28 << 10;
const NAME: &str = "compared";

/// Measures `rounds` of `kctl diff` on a real Kong with its Postgres server, or on the stand-in. Returns whether the targets
/// are met.
pub fn run(real: Option<(&Path, &str)>, rounds: usize) -> bool {
    let cluster = match real {
        Some((kong, postgres)) => {
            Cluster::start_with(1, 1, &["--kong", kong.to_str().unwrap(), "--pg", postgres])
        }
        None => Cluster::start(1, 1),
    };
    let node = cluster.nodes().remove(0);
    let admin = node["admin"].as_str().unwrap().to_owned();
    let agent = Agent::in_place_of(&node);
    assert_eq!(cluster.install(&plugins::good(cluster.temp(), NAME, "1.0.0")).code, 0);
    request(Method::PUT, &format!("{admin}/services/s"), Some(json!({"url": "http://127.0.0.1:9"}))).unwrap();
    println!("\nconfigurations    kctl diff, ms  reading them from Kong, ms  agent, most KiB");
    let mut made = 0;
    let mut measure = |count: usize| {
        for n in made..count {
            let body = json!({"paths": [format!("/r{n}")]});
            let (code, _) =
                request(Method::PUT, &format!("{admin}/services/s/routes/r{n}"), Some(body)).unwrap();
            assert!(code < 300, "{code}");
        }
        made = count;
        let entry =
            |n| json!({"name": NAME, "route": format!("r{n}"), "config": {"header": format!("x-{n}")}});
        let plugins: Vec<_> = (0..count).map(entry).collect();
        let file = cluster.temp().join("kong.json");
        std::fs::write(&file, json!({"_format_version": "3.0", "plugins": plugins}).to_string()).unwrap();
        let file = file.to_str().unwrap();
        let ran = cluster.kctl(&["apply", "-f", file, "-y"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        let (mut diffs, mut reads) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            let begun = Instant::now();
            let ran = cluster.kctl(&["diff", "-f", file, "--exit-code"]);
            diffs.push(millis(begun.elapsed()));
            assert_eq!(ran.code, 0, "{ran:?}");
            let begun = Instant::now();
            let mut next = Some("/plugins?size=1000".to_owned());
            while let Some(path) = next {
                next = get(&format!("{admin}{path}")).unwrap().1["next"].as_str().map(str::to_owned);
            }
            reads.push(millis(begun.elapsed()));
        }
        let memory = field(&agent.child.id().to_string(), "VmHWM");
        println!("  {count:<14} {:14.1} {:27.1} {memory:16}", median(&diffs), median(&reads));
        (median(&diffs), memory)
    };
    let (_, few) = measure(FEW);
    let (took, many) = measure(MANY);
    let met = took <= millis(LONGEST) && many <= few + MORE;
    println!("  at most {} ms, and {MORE} KiB more than with {FEW} {}", millis(LONGEST), verdict(met));
    met
}
