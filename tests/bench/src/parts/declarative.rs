//! Measures how changes on a Kong without a database grow with its routes, each of which has a
//! configuration of its own.

use std::path::Path;
use std::time::Duration;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::restart_with_settings;
use kctl_tests::resources::status_kib;
use kctl_tests::web::block_on;
use kctl_tests::{DevNode, plugins, until};
use serde_json::{Value, json};

use super::configs::{FEW, MANY, NAME, build_deck_file};
use super::rollout::time_after_rest;
use crate::harness::figures::median;
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};

/// What ten times the routes may cost.
const GROWTH_TARGET: Target = Target::AtMost(12.0);
/// The time of `config set`, as a multiple of Kong's own load.
const SET_TARGET: Target = Target::AtMost(2.0);
/// A round that creates all configurations can take a minute.
const MAX_SLOW_ROUNDS: usize = 3;
const LOAD_TIMEOUT: Duration = Duration::from_mins(5);

struct Measurement {
    load_seconds: f64,
    set_seconds: f64,
    /// Label, value and unit of all that kctl costs.
    costs: Vec<(&'static str, f64, &'static str)>,
}

pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    if real_kong.is_none() {
        return report.skip("All figures", "needs --kong and --pg");
    }
    let [few, many] = [FEW, MANY].map(|routes| measure(real_kong, routes, rounds));

    for (routes, measured) in [(FEW, &few), (MANY, &many)] {
        report.figure(
            &format!("{routes} routes: Kong loads the file"),
            measured.load_seconds,
            "s",
        );
        let ratio = measured.set_seconds / measured.load_seconds;
        report.check(
            &format!("{routes} routes: `config set` ÷ that"),
            ratio,
            "×",
            SET_TARGET,
        );
    }
    for ((label, small, unit), (_, large, _)) in few.costs.into_iter().zip(many.costs) {
        let label = format!("{label}: {large:.2} {unit} ÷ {small:.2} {unit}");
        report.check(&label, large / small, "×", GROWTH_TARGET);
    }
}

fn measure(real_kong: Option<RealKong<'_>>, routes: usize, rounds: usize) -> Measurement {
    let cluster = harness::start_cluster(1, 1, real_kong);
    let node = cluster.nodes().remove(0);
    let kong_file = Path::new(&node.conf).with_file_name("kong.yml");
    switch_to_file(&cluster, &node, &kong_file, routes);

    let time = |args: &[&str]| time_after_rest(|| drop(cluster.kctl(args).ok()));
    let time_install = |version| {
        let source = plugins::working(cluster.temp(), NAME, version);
        time_after_rest(|| drop(cluster.install(&source).ok()))
    };
    let deck_file = cluster.temp().join("kong.json");
    std::fs::write(&deck_file, build_deck_file(routes).to_string()).unwrap();
    let deck_file = deck_file.to_str().unwrap();

    let mut costs = vec![("Install", time_install("1.0.0"), "s")];

    let mut first_diffs = Vec::new();
    let mut first_applies = Vec::new();
    for round in 0..rounds.min(MAX_SLOW_ROUNDS) {
        if round > 0 {
            cluster.kctl(&["undo", "-y"]).ok();
        }
        first_diffs.push(time(&["diff", "-f", deck_file]));
        first_applies.push(time(&["apply", "-f", deck_file, "-y"]));
    }
    costs.push(("`diff`, all new", median(&first_diffs), "s"));
    costs.push(("`apply`, all new", median(&first_applies), "s"));

    let diffs: Vec<f64> = (0..rounds)
        .map(|_| time(&["diff", "-f", deck_file, "--exit-code"]))
        .collect();
    costs.push(("`diff`, unchanged", median(&diffs), "s"));

    let mut sets = Vec::new();
    let mut loads = Vec::new();
    for round in 0..rounds {
        let value = format!("header=x-round-{round}");
        sets.push(time(&[
            "config",
            "set",
            NAME,
            &value,
            "--route",
            "r7",
            "-y",
            "--no-traffic-check",
        ]));
        let text = std::fs::read_to_string(&kong_file).unwrap();
        loads.push(time_after_rest(|| post_config(&node, &text)));
    }
    costs.push(("`config set`", median(&sets), "s"));
    costs.push(("Upgrade", time_install("1.1.0"), "s"));
    costs.push((
        "Removal",
        time_after_rest(|| drop(cluster.remove(NAME).ok())),
        "s",
    ));

    let peak_mib = |pid: &Value| status_kib(&pid.to_string(), "VmHWM") as f64 / 1024.0;
    costs.push(("Peak memory of the agent", peak_mib(&node.agent_pid), "MiB"));
    costs.push((
        "Peak memory of the member",
        peak_mib(&cluster.members()[0]["pid"]),
        "MiB",
    ));
    Measurement {
        load_seconds: median(&loads),
        set_seconds: median(&sets),
        costs,
    }
}

fn switch_to_file(cluster: &Cluster, node: &DevNode, file: &Path, routes: usize) {
    let mut text =
        "_format_version: '3.0'\nservices:\n- name: s\n  url: http://127.0.0.1:9\n  routes:\n"
            .to_owned();
    for n in 0..routes {
        text += &format!("  - name: r{n}\n    paths: [/r{n}]\n");
    }
    std::fs::write(file, text).unwrap();
    restart_with_settings(
        node,
        &[
            ("database", "off"),
            ("declarative_config", file.to_str().unwrap()),
        ],
    );
    until("kctl to own the file", || {
        (cluster.kctl(&["group", "set", "--own-config"]).code == 0).then_some(())
    });
    until("Kong to be ready", || {
        (cluster.json(&["status"])["nodes"][0]["ready"] == true).then_some(())
    });
}

fn post_config(node: &DevNode, text: &str) {
    let url = format!("{}/config", node.admin);
    block_on(async {
        let client = kctl_net::http::direct_client()
            .timeout(LOAD_TIMEOUT)
            .build()?;
        let response = client
            .post(url)
            .json(&json!({"config": text}))
            .send()
            .await?;
        response.error_for_status()?.bytes().await
    })
    .unwrap();
}
