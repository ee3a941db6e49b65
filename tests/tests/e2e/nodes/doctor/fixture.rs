//! Helpers that break a node, run the doctor on it and read its report.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_tests::cluster::{KctlOutput, kctl_binary};
use serde_json::{Value, json};

use crate::fixtures::node::{Node, SCHEMA, handler};

/// A node with `plugins` in a directory of the user's own, which is in its Lua path.
pub fn with_plugins(directive: &str, plugins: &[&str]) -> Node {
    let node = Node::new("");
    let text = format!(
        "{}lua_package_path = {}/?.lua;;\n{directive}\n",
        node.read_conf(),
        node.path("lua").display()
    );
    node.write_conf(&text);
    for name in plugins {
        place(&node, name, "");
    }
    node
}

pub fn tree(node: &Node, name: &str) -> PathBuf {
    node.path("lua/kong/plugins").join(name)
}

pub fn place(node: &Node, name: &str, more: &str) {
    let directory = tree(node, name);
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("handler.lua"), handler("1.0.0", more)).unwrap();
    fs::write(directory.join("schema.lua"), SCHEMA.replace("NAME", name)).unwrap();
}

pub fn use_it(node: &Node, name: &str) {
    let config = json!({ "_format_version": "3.0", "plugins": [{ "name": name }] });
    assert_eq!(node.send("POST", "/config", config).0, 201);
}

pub fn load(node: &Node) {
    let conf = node.conf();
    let prefix = node.prefix();
    let prepared = node.kong(&[
        "prepare",
        "-c",
        conf.to_str().unwrap(),
        "-p",
        prefix.to_str().unwrap(),
    ]);
    assert!(prepared.status.success(), "{prepared:?}");
    let _refused_or_not = node.kong(&["reload", "-p", prefix.to_str().unwrap()]);
}

pub fn replace(node: &Node, from: &str, to: &str) {
    let text = node.read_conf();
    assert!(text.contains(from), "{text}");
    node.write_conf(&text.replace(from, to));
}

pub fn ran(node: &Node, args: &[&str]) -> KctlOutput {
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

pub fn doctor(node: &Node, args: &[&str]) -> (i32, Value) {
    doctor_of(node, &node.bin, args)
}

/// Like [`doctor`], with another Kong executable than the node's own.
pub fn doctor_of(node: &Node, bin: &Path, args: &[&str]) -> (i32, Value) {
    let ran: KctlOutput = command(node, bin, &[args, &["-o", "json"]].concat())
        .output()
        .unwrap()
        .into();
    let report = serde_json::from_str(&ran.out).unwrap_or_else(|e| panic!("{e}: {ran:?}"));
    (ran.code, report)
}

pub fn codes(report: &Value) -> Vec<&str> {
    report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|f| f["code"].as_str().unwrap())
        .collect()
}

/// Runs the doctor. Asserts the code of its first finding and the exit code for that severity, and returns the finding.
pub fn first(node: &Node, code: &str) -> Value {
    let (exit, report) = doctor(node, &[]);
    assert_eq!(codes(&report).first(), Some(&code), "{report:#}");
    assert_eq!(
        exit,
        if report["findings"][0]["severity"] == "error" {
            1
        } else {
            2
        },
        "{report:#}"
    );
    report["findings"][0].clone()
}

pub fn healed(node: &Node, args: &[&str]) {
    let (exit, report) = doctor(node, &[&["--fix"], args].concat());
    assert_eq!(exit, 0, "{report:#}");
    assert_eq!(doctor(node, &[]).0, 0);
}
