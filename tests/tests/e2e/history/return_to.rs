//! `kctl undo --to` and `kctl undo --plugin`: undos that name no change to take back.

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::str_field;
use kctl_tests::output::assert_contains;
use reqwest::Method;
use serde_json::{Value, json};

use super::{assert_loaded, commit, config_in_kong, run, run_json};

/// Makes four changes. The second replaces the plugin `former` with `latter`.
fn start_with_history() -> Cluster {
    let cluster = Cluster::start(1, 1);
    for (number, other) in [(1, "former"), (2, "latter")] {
        let configs = json!([
            {"name": "gate", "config": {"header": format!("x-{number}")}},
            {"name": other, "config": {"header": format!("x-{other}")}},
        ]);
        let version = format!("{number}.0.0");
        commit(
            &cluster,
            &[("gate", &version, ""), (other, "1.0.0", "")],
            configs,
        );
        run(&cluster, "apply -f kong.json --prune-plugins -y").ok();
    }
    run(&cluster, "config set gate header=x-3 -y").ok();
    run(&cluster, "config set cors max_age=4 -y").ok();
    cluster
}

#[test]
fn a_return_takes_all_later_changes_back_and_can_be_undone() {
    let cluster = &start_with_history();
    let plan = run(cluster, "undo --to 1 --dry-run").ok();
    assert_contains(&plan, "gate 2.0.0 → 1.0.0");

    let result = run(cluster, "undo --to 1").ok();
    assert_contains(&result, "Returned to the state after change 1");
    assert_loaded(cluster, "gate", Some("1.0.0"));
    assert_loaded(cluster, "latter", None);
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-1");
    assert_eq!(config_in_kong(cluster, "former")["header"], "x-former");
    assert_eq!(config_in_kong(cluster, "cors"), Value::Null);

    let history = run_json(cluster, "history");
    let changes = history.as_array().unwrap();
    let outcomes = Vec::from_iter(changes.iter().map(|change| &change["outcome"]));
    assert_eq!(
        outcomes,
        ["succeeded", "undone", "undone", "undone", "succeeded"]
    );
    assert_contains(&run(cluster, "history").ok(), "undo to change 1");
    run(cluster, "undo --to 1").fails_with("NOTHING_TO_UNDO");

    run(cluster, "undo 5").ok();
    assert_loaded(cluster, "gate", Some("2.0.0"));
    assert_loaded(cluster, "former", None);
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-3");
    assert_eq!(config_in_kong(cluster, "latter")["header"], "x-latter");
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 4);
}

#[test]
fn an_undo_of_one_plugin_leaves_the_others() {
    let cluster = &start_with_history();
    let result = run(cluster, "undo --plugin gate -y").ok();
    assert_contains(&result, "Undid change 3");
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-2");

    run(cluster, "undo --to 1 --plugin gate").ok();
    assert_loaded(cluster, "gate", Some("1.0.0"));
    assert_eq!(config_in_kong(cluster, "gate")["header"], "x-1");
    assert_eq!(config_in_kong(cluster, "latter")["header"], "x-latter");
    assert_eq!(config_in_kong(cluster, "cors")["max_age"], 4);
}

#[test]
fn the_plan_of_a_return_to_another_release_has_the_net_effect_and_names_what_it_overwrites() {
    let cluster = &start_with_history();
    let node = &cluster.nodes()[0];
    let entity = &cluster.entities(node, "gate").unwrap()[0];
    let url = format!("{}/plugins/{}", node.admin, str_field(entity, "id"));
    let foreign_edit = json!({"config": {"header": "x-foreign"}});
    assert_eq!(
        request(Method::PATCH, &url, Some(foreign_edit)).unwrap().0,
        200
    );

    let plan = run(cluster, "undo --to 1 --dry-run").ok();
    assert_contains(&plan, "gate 2.0.0 → 1.0.0");
    assert_contains(&plan, r#""x-foreign" → "x-1""#);
    assert_contains(&plan, "overwrites a change made without kctl");
    assert!(!plan.contains("x-2"), "{plan}");

    // The audit log names the change, and not the revision that it returns to.
    run(cluster, "undo --to 1").ok();
    let audit_log = run(cluster, "audit --plugin gate").ok();
    assert_contains(&audit_log, "undo; gate");
}
