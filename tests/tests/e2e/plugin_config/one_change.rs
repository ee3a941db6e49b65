//! An `apply` is one change, which the leader runs (docs/reference/pipeline.md).

use std::fs;
use std::path::Path;

use kctl_tests::output::assert_contains;
use kctl_tests::pipeline::{Pipeline, VALUE, parse_document};
use kctl_tests::{Cluster, exit_code, plugins};
use serde_json::json;

/// Deploys commit 1 as change 1, and makes commit 2.
fn start_pipeline(cluster: &Cluster) -> Pipeline<'_> {
    let pipeline = Pipeline(cluster);
    pipeline.commit(1);
    assert_contains(&pipeline.apply(&[]).ok(), "undo: kctl undo 1");
    pipeline.commit(2);
    pipeline
}

fn has_text_in_any_file(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| has_text_in_any_file(&entry.path(), text)),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text),
    }
}

#[test]
fn apply_prints_one_document_and_keeps_values_out_of_the_log() {
    let cluster = Cluster::start(1, 1);
    let pipeline = start_pipeline(&cluster);
    let output = pipeline.apply(&["-o", "json", "-m", "the second commit"]);
    let document = parse_document(&output, exit_code::SUCCESS);
    pipeline.assert_deployed(2);
    assert_eq!(document["installs"].as_array().unwrap().len(), 2);
    assert_eq!(document["changes"].as_array().unwrap().len(), 2);
    assert_eq!(document["removals"][0]["plugin"], "extra-1");
    assert_eq!(document["revision"], 2);
    assert_eq!(document["result"]["applied"], true);
    assert_eq!(document["operations"][2]["phase"], "Succeeded");
    assert_eq!(document["change"]["id"], 2);
    assert_eq!(document["change"]["outcome"], "succeeded");

    // Configurations alone have the same fields.
    cluster
        .kctl(&["config", "set", "gate", "header=x-other", "-y"])
        .ok();
    let document = parse_document(&pipeline.apply(&["-o", "json"]), exit_code::SUCCESS);
    assert_eq!(document["operations"], json!([]));
    assert_eq!(document["change"]["id"], 4);

    pipeline.commit(3);
    let output = pipeline.apply(&["-o", "json", "--probe", "GET /no-route"]);
    let document = parse_document(&output, exit_code::OPERATION_FAILED);
    assert_eq!(document["change"]["outcome"], "failed");
    assert_contains(&document["change"]["missing"].to_string(), "remove extra-2");

    // The message shows that this search can read the log.
    let members = cluster.members();
    let data = Path::new(members[0]["data_dir"].as_str().unwrap());
    assert!(has_text_in_any_file(data, "the second commit"));
    assert!(!has_text_in_any_file(data, VALUE));
}

#[test]
fn the_same_apply_joins_its_change_after_ctrl_c_a_timeout_and_a_kill() {
    let cluster = Cluster::start(1, 1);
    let pipeline = start_pipeline(&cluster);
    cluster.kctl(&["node", "hold", "kong-1", "-m", "wait"]).ok();

    let job = pipeline.spawn(&[]);
    job.wait_for_note("waiting on");
    job.press_ctrl_c();
    let output = job.finish();
    let document = parse_document(&output, exit_code::INTERRUPTED);
    assert_eq!(document["change"]["outcome"], "running");
    assert_contains(&output.stderr, "still to do: write 2 configurations");
    assert_contains(&output.stderr, "kctl history 2");
    let operation = document["operations"][0]["id"].as_str().unwrap();
    assert_contains(
        &cluster.kctl(&["operation", "status", operation]).stderr,
        "remove extra-1",
    );

    let output = pipeline.apply(&["-o", "json", "--timeout", "1s"]);
    assert_eq!(
        parse_document(&output, exit_code::IN_PROGRESS)["change"]["id"],
        2
    );
    assert!(!output.stderr.contains("still changing"), "{output:?}");

    let killed = pipeline.spawn(&[]);
    killed.wait_for_note("joining change 2");
    drop(killed);

    let job = pipeline.spawn(&[]);
    job.wait_for_note("joining change 2");
    cluster.kctl(&["node", "unhold", "kong-1"]).ok();
    let document = parse_document(&job.finish(), exit_code::SUCCESS);
    assert_eq!(document["revision"], 2);
    assert_eq!(document["removals"][0]["plugin"], "extra-1");
    pipeline.assert_deployed(2);
}

#[test]
fn a_configuration_that_is_set_between_the_steps_is_not_overwritten() {
    let cluster = Cluster::start(1, 2);
    let pipeline = start_pipeline(&cluster);
    cluster.kctl(&["node", "hold", "kong-2", "-m", "wait"]).ok();
    let job = pipeline.spawn(&[]);
    job.wait_for_note("waiting on");
    cluster
        .kctl(&[
            "config",
            "set",
            "correlation-id",
            "header_name=x-urgent",
            "-y",
            "--detach",
        ])
        .ok();
    cluster.kctl(&["node", "unhold", "kong-2"]).ok();

    let output = job.finish();
    let document = parse_document(&output, exit_code::CONFLICT);
    assert_eq!(document["problems"][0]["code"], "CONFIG_PLAN_OUTDATED");
    assert_eq!(document["change"]["outcome"], "failed");
    assert_contains(&output.stderr, "everything is as before");
    for node in cluster.nodes() {
        assert_eq!(cluster.loaded_version(&node, "gate").unwrap(), "1.0.0");
        assert_eq!(cluster.loaded_version(&node, "extra-2"), None);
    }
    pipeline.wait_for_change(3, |change| change["outcome"] == "succeeded");
    assert_eq!(
        pipeline.config_in_kong("correlation-id")["header_name"],
        "x-urgent"
    );
}

#[test]
fn an_install_with_configurations_is_one_change_even_if_detached() {
    let cluster = Cluster::start(1, 1);
    let pipeline = Pipeline(&cluster);
    let file = cluster.temp().join("gate.yaml");
    let path = file.to_str().unwrap();
    let text = "_format_version: '3.0'\nplugins:\n- {name: gate, config: {header: x-gate}}\n";
    fs::write(&file, text).unwrap();
    let release = plugins::working(cluster.temp(), "gate", "1.0.0");
    let id = cluster
        .install_with(&release, &["--config", path, "--detach"])
        .ok();
    assert_eq!(cluster.operation(id.trim())["change"], 1);
    pipeline.wait_for_change(1, |change| change["outcome"] == "succeeded");
    assert_eq!(pipeline.config_in_kong("gate")["header"], "x-gate");

    // A value that Kong rejects after the install has its file and line.
    fs::write(&file, text.replace("header", "haeder")).unwrap();
    let release = plugins::working(cluster.temp(), "gate", "2.0.0");
    let output = cluster.install_with(&release, &["--config", path]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert_contains(&output.stdout, "gate.yaml:3");
    assert_contains(&output.stderr, "everything is as before");
    assert_eq!(cluster.loaded_versions("gate"), [Some("1.0.0".to_owned())]);
}
