//! Compares `kctl plugin try` with `kong start` of a Kong that has the same plugin.

use std::fs;
use std::path::Path;
use std::process::Command;

use kctl_tests::DevNode;
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::daemon::free_addresses;
use kctl_tests::kong_nodes::{run_kong, stop_kong};
use kctl_tests::local_kong::path_with_kong;
use serde_json::Value;

use crate::harness::figures::median;
use crate::harness::report::{Report, Target};
use crate::harness::{self, plugin};
use crate::parts::rollout::time_after_rest;

const TARGET: Target = Target::AtMost(1.5);

pub fn run(report: &mut Report, real_kong: Option<&Path>, rounds: usize) {
    let Some(kong) = real_kong else {
        return report.skip("`plugin try`", "needs --kong and --pg");
    };
    let temp = harness::create_temp_dir("kctl-bench-");
    let source = plugin::write(temp.path(), "1.0.0");

    let mut trials = Vec::new();
    let mut starts = Vec::new();
    for round in 0..=rounds {
        let prefix = temp.path().join(round.to_string());
        let node = DevNode {
            kong: kong.display().to_string(),
            prefix: prefix.display().to_string(),
            ..DevNode::default()
        };
        trials.push(time_trial(&node, &source));
        starts.push(time_start(&node, &prefix, &source));
    }

    // The first round does not count.
    let trial = median(&trials[1..]);
    report.figure("`plugin try`", trial, "s");
    report.check(
        "`plugin try` ÷ `kong start`",
        trial / median(&starts[1..]),
        "×",
        TARGET,
    );
}

fn time_trial(node: &DevNode, source: &Path) -> f64 {
    let mut command = Command::new(kctl_binary());
    command
        .args(["plugin", "try", "-o", "json"])
        .arg(source)
        .env("PATH", path_with_kong(&node.kong));
    time_after_rest(|| {
        let output = KctlOutput::from(command.output().unwrap());
        assert_eq!(output.code, 0, "{output:?}");
        let result: Value = serde_json::from_str(&output.stdout).unwrap();
        assert_eq!(result["stand_in"], false, "{result}");
    })
}

fn time_start(node: &DevNode, prefix: &Path, source: &Path) -> f64 {
    let conf = prefix.with_extension("conf");
    let text = format!(
        "prefix = {}\n\
         database = off\n\
         proxy_listen = {}\n\
         admin_listen = off\n\
         admin_gui_listen = off\n\
         status_listen = off\n\
         anonymous_reports = off\n\
         nginx_worker_processes = 1\n\
         plugins = bundled,{}\n\
         lua_package_path = {}/?.lua;;\n",
        prefix.display(),
        free_addresses(1)[0],
        plugin::NAME,
        source.display()
    );
    fs::write(&conf, text).unwrap();
    let seconds = time_after_rest(|| {
        let output = run_kong(node, &["start", "-c", conf.to_str().unwrap()]);
        assert!(output.contains("Kong started"), "{output}");
    });
    stop_kong(node);
    seconds
}
