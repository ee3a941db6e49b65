//! Helpers that break a node, run the doctor on it and read its report.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::exit_code;
use kctl_tests::single_node::{Node, SCHEMA, handler};
use serde_json::{Value, json};

/// A node that is not started, with the line `directive` in its kong.conf and the files of
/// `plugins` in its Lua path.
pub fn node_with_plugins(directive: &str, plugins: &[&str]) -> Node {
    let node = Node::new("");
    let text = format!(
        "{}lua_package_path = {}/?.lua;;\n{directive}\n",
        node.read_conf(),
        node.path("lua").display()
    );
    node.write_conf(&text);
    for name in plugins {
        write_plugin(&node, name, "");
    }
    node
}

pub fn plugin_dir(node: &Node, name: &str) -> PathBuf {
    node.path("lua/kong/plugins").join(name)
}

pub fn write_plugin(node: &Node, name: &str, extra_code: &str) {
    let directory = plugin_dir(node, name);
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("handler.lua"), handler("1.0.0", extra_code)).unwrap();
    fs::write(directory.join("schema.lua"), SCHEMA.replace("NAME", name)).unwrap();
}

/// Configures the plugin globally, so that it counts as in use.
pub fn configure_plugin(node: &Node, name: &str) {
    let config = json!({ "_format_version": "3.0", "plugins": [{ "name": name }] });
    assert_eq!(node.send("POST", "/config", config).0, 201);
}

/// Loads kong.conf as a person would. Kong may reject the reload.
pub fn prepare_and_reload(node: &Node) {
    let conf = node.conf();
    let prefix = node.prefix();
    let output = node.kong(&[
        "prepare",
        "-c",
        conf.to_str().unwrap(),
        "-p",
        prefix.to_str().unwrap(),
    ]);
    assert!(output.status.success(), "{output:?}");
    let _ = node.kong(&["reload", "-p", prefix.to_str().unwrap()]);
}

pub fn edit_conf(node: &Node, from: &str, to: &str) {
    let text = node.read_conf();
    assert!(text.contains(from), "{text}");
    node.write_conf(&text.replace(from, to));
}

pub fn run_doctor(node: &Node, args: &[&str]) -> KctlOutput {
    command(node, &node.bin, args).output().unwrap().into()
}

/// The doctor's command for this node, with `bin` as Kong.
pub fn command(node: &Node, bin: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(kctl_binary());
    command
        .args(["doctor", "--local", "--conf"])
        .arg(node.conf())
        .arg("--prefix")
        .arg(node.prefix());
    command
        .arg("--kong")
        .arg(bin)
        .args(args)
        .env("HOME", "/nonexistent")
        .env("KCTL_TEST_ETC", node.path("etc"));
    command
        .stdin(std::process::Stdio::null())
        .env("XDG_STATE_HOME", node.path("state-home"));
    command
}

/// Runs the doctor, and returns its exit code and its JSON report.
pub fn doctor(node: &Node, args: &[&str]) -> (i32, Value) {
    doctor_with_bin(node, &node.bin, args)
}

pub fn doctor_exit_code(node: &Node, args: &[&str]) -> i32 {
    let (exit_status, _) = doctor(node, args);
    exit_status
}

/// Like [`doctor`], with another Kong executable than the node's own.
pub fn doctor_with_bin(node: &Node, bin: &Path, args: &[&str]) -> (i32, Value) {
    let output: KctlOutput = command(node, bin, &[args, &["-o", "json"]].concat())
        .output()
        .unwrap()
        .into();
    let report = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    (output.code, report)
}

pub fn finding_codes(report: &Value) -> Vec<&str> {
    report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|f| f["code"].as_str().unwrap())
        .collect()
}

/// Runs the doctor. Asserts the code of its first finding and the exit code for that severity, and
/// returns the finding.
pub fn expect_first_finding(node: &Node, code: &str) -> Value {
    let (exit_status, report) = doctor(node, &[]);
    assert_eq!(finding_codes(&report).first(), Some(&code), "{report:#}");
    let finding = report["findings"][0].clone();
    let expected = if finding["severity"] == "error" {
        exit_code::ERROR
    } else {
        exit_code::FINDINGS
    };
    assert_eq!(exit_status, expected, "{report:#}");
    finding
}

/// Runs `--fix` with these further arguments, and checks that no finding is left.
pub fn assert_fix_heals(node: &Node, args: &[&str]) {
    let (exit_status, report) = doctor(node, &[&["--fix"], args].concat());
    assert_eq!(exit_status, 0, "{report:#}");
    assert_eq!(doctor_exit_code(node, &[]), 0);
}
