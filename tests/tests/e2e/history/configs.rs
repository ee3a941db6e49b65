//! The history and the undo of configurations: later changes, secrets and bad input.

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::exit_code;
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::local_kong::LocalKong;
use kctl_tests::output::assert_contains;
use serde_json::json;

use super::{commit, config_in_kong, run, run_json};

#[test]
fn an_undo_keeps_later_changes_or_names_the_conflict() {
    let cluster = &Cluster::start(1, 1);
    for (max_age, header) in [(1, "x-one"), (2, "x-two")] {
        let configs = json!([
            {"name": "cors", "config": {"max_age": max_age, "credentials": false}},
            {"name": "gate", "config": {"header": header}},
        ]);
        commit(cluster, &[("gate", "1.0.0", "")], configs);
        run(cluster, "apply -f kong.json -y").ok();
    }
    let set = run(cluster, "config set cors max_age=3 -y");
    assert_contains(&set.stderr, "config.max_age: 2 → 3");
    assert_contains(&set.ok(), "undo: kctl undo 3\n");
    run(cluster, "config set cors credentials=true -y").ok();
    for line in ["history", "audit --plugin cors"] {
        assert_contains(&run(cluster, line).ok(), "cors, global: credentials");
    }
    let audit = run(cluster, "audit -o wide").ok();
    assert_contains(&audit, "cors change 3");
    assert!(!audit.contains("revision"), "{audit}");
    assert_eq!(run(cluster, "history --plugin gate -o name").ok(), "2\n1\n");
    let step = &run_json(cluster, "history 3")["steps"][0];
    assert_eq!(step["configs"][0]["fields"][0]["old"], 2);

    let conflict = run(cluster, "undo 2");
    assert_eq!(conflict.code, exit_code::CONFLICT, "{conflict:?}");
    assert_contains(&conflict.stderr, "UNDO_CONFLICT");
    for hint in ["kctl undo 2 --plugin gate", "kctl undo 3"] {
        assert_contains(&conflict.stderr, hint);
        run(cluster, hint).ok();
    }
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-one");
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 2);

    run(cluster, "undo 2").ok();
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 1);
    assert_eq!(config_in_kong(cluster, "cors")["credentials"], true);
    run(cluster, "undo 2").fails_with("NOTHING_TO_UNDO");
}

#[test]
fn no_history_or_plan_shows_a_secret() {
    let cluster = &Cluster::start(1, 1);
    // The first apply has several steps, and the second only configurations.
    for (version, field) in [("old", "headers"), ("new", "exposed_headers")] {
        let configs = json!([
            {"name": "cors", "config": {field: ["VARIABLE"]}},
            {"name": "gate", "config": {"header": format!("hush-field-{version}")}},
        ]);
        commit(cluster, &[("gate", "1.0.0", "")], configs);
        let file = cluster.temp().join("kong.json");
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace("VARIABLE", r#"${{ env "DECK_X" }}"#)).unwrap();
        let mut apply = cluster.command(&["apply", "-y", "-f"]);
        apply.arg(file).env("DECK_X", format!("hush-{version}"));
        KctlOutput::from(apply.output().unwrap()).ok();
    }
    run(cluster, "group set --secret-fields gate=config.header").ok();

    for line in [
        "history 2",
        "history 2 -o json",
        "undo 2 --dry-run",
        "undo --to 1 --dry-run",
        "undo 2 -o json",
        "history 3",
    ] {
        let output = run(cluster, line);
        assert!(!format!("{output:?}").contains("hush"), "{output:?}");
        assert_contains(&output.ok(), "****");
    }
    assert_eq!(config_in_kong(cluster, "gate")["header"], "hush-field-old");
}

#[test]
fn mistakes_change_nothing_and_name_the_next_command() {
    let cluster = &Cluster::start(1, 1);
    run(cluster, "undo -y").fails_with("NOTHING_TO_UNDO");
    run(cluster, "config set cors -y").ok();
    for (line, code, words) in [
        ("undo", exit_code::USAGE, "--yes"),
        ("undo 0", exit_code::USAGE, "kctl history"),
        ("history 0", exit_code::USAGE, "kctl history"),
        ("undo gate", exit_code::USAGE, "kctl undo --plugin gate"),
        ("undo 1 --to 1", exit_code::USAGE, "--to"),
        ("undo --to 9", exit_code::NOT_FOUND, "kctl history"),
        ("undo --to 1", exit_code::CONFLICT, "NOTHING_TO_UNDO"),
        ("undo 9", exit_code::NOT_FOUND, "kctl history"),
        ("history 9", exit_code::NOT_FOUND, "kctl history"),
        (
            "history 1 --plugin gate",
            exit_code::NOT_FOUND,
            "did not touch",
        ),
        ("undo 1 --group absent", exit_code::NOT_FOUND, "absent"),
    ] {
        let output = run(cluster, line);
        assert_eq!(output.code, code, "{line}: {output:?}");
        assert_contains(&output.stderr, words);
    }
    run(cluster, "undo 1 --plugin gate").fails_with("kctl history 1");
    assert_eq!(run(cluster, "history -o name").ok(), "1\n");

    use_on_route(cluster, "key-auth");
    let plan = run(cluster, "config set key-auth --enabled false --dry-run");
    assert_contains(&plan.stderr, "key-auth stays on (route r)");

    let entities = cluster.entities(&cluster.nodes()[0], "key-auth").unwrap();
    let id = entities[0]["id"].as_str().unwrap();
    let adopted = run(cluster, &format!("config adopt {id} -y")).ok();
    assert!(!adopted.contains("undo:"), "{adopted}");
}

#[test]
fn a_local_undo_runs_once_for_each_request_id() {
    let kong = LocalKong::start();
    let set = kong.kctl(&["config", "set", "cors", "-y", "--no-traffic-check"]);
    assert_contains(&set.ok(), "undo: kctl undo --local 1\n");
    assert_contains(&kong.kctl(&["history", "1"]).ok(), "kctl undo --local 1\n");

    let request_id = "0192f3a0-7c1e-7b44-9d2a-5e6f7a8b9c0d";
    for consent in ["1", "--yes"] {
        let undo = kong.json(&["undo", consent, "--request-id", request_id]);
        assert_eq!(undo["change"]["id"], 2);
    }
    assert_eq!(kong.cluster.entities(&kong.node, "cors"), Some(Vec::new()));
}
