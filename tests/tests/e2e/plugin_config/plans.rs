//! `kctl diff` and `kctl apply` with files that also list plugins (docs/reference/pipeline.md).

use std::fs;

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::kong_nodes::{create_entity, restart_with_settings};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, plugins};
use serde_json::{Value, json};

const LIMIT: &str = "{ limit = { type = 'integer', default = 5, between = { 1, 100 } } }";

/// A cluster, and a checkout with the plugin `gate` and the file `kong.json`.
struct Repository(Cluster);

impl Repository {
    /// Applies `gate` 1.0.0 with these fields and values.
    fn start(fields: &str, config: Value) -> Self {
        let repository = Self(Cluster::start(1, 1));
        repository.commit("1.0.0", fields, config);
        repository.run("apply -f kong.json -y").ok();
        repository
    }

    fn commit(&self, version: &str, fields: &str, config: Value) {
        let handler = format!("return {{ PRIORITY = 1, VERSION = '{version}' }}");
        let schema = format!(
            "return {{ name = 'NAME', fields = {{ {{ config = {{ type = 'record', \
             fields = {{ {{ note = {{ type = 'string' }} }}, {fields} }} }} }} }} }}"
        );
        plugins::write(self.0.temp(), "gate", "gate", Some(&handler), Some(&schema));
        self.write(json!({
            "_kctl": {"plugins": [{"name": "gate", "version": version, "source": "./gate"}]},
            "plugins": [{"name": "gate", "config": config}],
        }));
    }

    fn write(&self, mut file: Value) {
        file["_format_version"] = "3.0".into();
        fs::write(self.0.temp().join("kong.json"), file.to_string()).unwrap();
    }

    fn run(&self, line: &str) -> KctlOutput {
        let mut command = self.0.command(&Vec::from_iter(line.split(' ')));
        command.current_dir(self.0.temp()).output().unwrap().into()
    }

    fn config_in_kong(&self) -> Value {
        self.0.entities(&self.0.nodes()[0], "gate").unwrap()[0]["config"].clone()
    }

    /// Both commands must fail with `words`, and start no operation.
    #[track_caller]
    fn assert_rejected(&self, words: &str) {
        let last_operation = self.0.newest_operation()["id"].clone();
        for line in ["diff -f kong.json", "apply -f kong.json -y"] {
            let output = self.run(line);
            assert_ne!(output.code, exit_code::SUCCESS, "{output:?}");
            assert_contains(&(output.stdout + &output.stderr), words);
        }
        assert_eq!(self.0.newest_operation()["id"], last_operation);
    }
}

#[test]
fn mistakes_stop_diff_and_apply_before_any_change() {
    let repository = Repository::start("", json!({}));
    let even = "{ n = { type = 'integer', custom_validator = function(n) return n % 2 == 0, 'is odd' end } }";
    let required = "{ key = { type = 'string', required = true } }";
    let record = format!("{{ auth = {{ type = 'record', fields = {{ {required} }} }} }}");
    for (version, fields, config, words) in [
        ("1.0.0", LIMIT, json!({}), "VERSION_CONFLICT"),
        ("1.1.0", "{{ oops", json!({}), "SYNTAX_ERROR"),
        ("1.1.0", LIMIT, json!({"limt": 7}), "CONFIG_FIELD_UNKNOWN"),
        ("1.1.0", LIMIT, json!({"limit": 700}), "between 1 and 100"),
        ("1.1.0", even, json!({"n": 3}), "is odd"),
        ("1.1.0", required, json!({"key": "k"}), "CONFIG_BREAKS"),
        ("1.1.0", &record, json!({}), "config.auth.key"),
        ("1.1.0", "", json!({"note": 1}), "CONFIG_FIELD_TYPE"),
    ] {
        repository.commit(version, fields, config);
        repository.assert_rejected(words);
    }
    let comment = repository.run("diff -f kong.json -o markdown").stdout;
    assert_contains(&comment, "**kctl plan:** ✖ 1 problem\n");
}

#[test]
fn a_field_comes_and_goes_with_its_value_as_planned() {
    let repository = Repository::start("", json!({}));

    repository.commit("1.1.0", LIMIT, json!({"limit": 7}));
    let plan = repository.run("diff -f kong.json").ok();
    assert_contains(&plan, "file  ~ kong/plugins/gate/schema.lua");
    assert_contains(&plan, "field + config.limit");
    assert_contains(&plan, "config.limit: 5 → 7");
    repository.run("apply -f kong.json -y").ok();
    assert_eq!(repository.config_in_kong()["limit"], 7);

    // A file that does not describe the configuration has not given up its value.
    repository.commit("1.2.0", "", json!({}));
    repository.write(json!({"_kctl": {"plugins": [{"name": "gate", "source": "./gate"}]}}));
    repository.assert_rejected("CONFIG_BREAKS");

    repository.commit("1.2.0", "", json!({}));
    assert_contains(
        &repository.run("diff -f kong.json").ok(),
        "drops config.limit = 7, global",
    );
    repository.run("apply -f kong.json -y").ok();
    assert_eq!(repository.config_in_kong().get("limit"), None);
    repository.run("diff -f kong.json --exit-code").ok();
}

#[test]
fn a_revert_first_takes_back_a_value_that_the_former_release_rejects() {
    let repository = Repository::start(LIMIT, json!({"limit": 7}));
    repository.commit("1.1.0", &LIMIT.replace("100", "900"), json!({"limit": 700}));
    repository.run("apply -f kong.json -y").ok();

    repository.commit("1.0.0", LIMIT, json!({"limit": 7}));
    assert_contains(
        &repository.run("diff -f kong.json").ok(),
        "gets its values first",
    );
    repository.run("apply -f kong.json -y").ok();
    assert_eq!(repository.0.loaded_versions("gate"), [Some("1.0.0".into())]);
    assert_eq!(repository.config_in_kong()["limit"], 7);
}

#[test]
fn a_plan_masks_the_values_of_fields_that_only_kong_knows() {
    let repository = Repository(Cluster::start(1, 1));
    let redis = "{ redis = require('kong.tools.redis.schema').config_schema }";
    repository.commit("1.0.0", redis, json!({"redis": {"password": "hunter2"}}));
    let plan = repository
        .run("diff -f kong.json -o markdown --kong 3.9")
        .ok();
    assert_contains(&plan, "config.redis");
    assert!(!plan.contains("hunter2"), "{plan}");
}

#[test]
fn a_saved_plan_brings_its_release_and_waits_for_deck() {
    let repository = Repository::start("", json!({}));
    repository.commit("1.1.0", LIMIT, json!({}));
    repository.write(json!({
        "_kctl": {"plugins": [{"name": "gate", "source": "./gate"}]},
        "services": [{"name": "shop", "plugins": [{"name": "gate", "config": {"limit": 9}}]}],
    }));
    let plan = repository
        .run("diff -f kong.json --prune --plan-out plan")
        .ok();
    assert_contains(&plan, "decK must create first: service shop");
    assert_contains(
        &repository.run("apply -f kong.json -y").stdout,
        "run decK first",
    );

    fs::remove_dir_all(repository.0.temp().join("gate")).unwrap();
    create_entity(
        &repository.0,
        "/services",
        json!({"name": "shop", "url": "http://127.0.0.1:9"}),
    );
    repository.run("apply --plan plan -y").ok();
    assert_eq!(repository.config_in_kong()["limit"], 9);

    // A plan can be continued, but changes nothing that it has not shown.
    repository.run("apply --plan plan -y").ok();
    repository
        .run("config set gate --service shop limit=8 -y")
        .ok();
    repository
        .run("apply --plan plan -y")
        .fails_with("CONFIG_PLAN_OUTDATED");
}

#[test]
fn only_prune_plugins_removes_a_plugin_and_an_export_restores_it() {
    let repository = Repository::start(LIMIT, json!({"limit": 7}));
    let export = repository.run("config export --with-plugins").ok();
    fs::write(repository.0.temp().join("export.yaml"), export).unwrap();

    repository.write(json!({}));
    let without_list = repository.run("apply -f kong.json -y --prune-plugins");
    assert_eq!(without_list.code, exit_code::USAGE);

    repository.write(json!({"_kctl": {"plugins": []}}));
    let kept = repository.run("apply -f kong.json -y --prune");
    assert_contains(&kept.stderr, "installed, but not in the files: gate");
    repository.run("apply -f kong.json -y --prune-plugins").ok();
    assert_eq!(repository.0.loaded_versions("gate"), [None]);

    repository.run("apply -f export.yaml -y").ok();
    assert_eq!(repository.config_in_kong()["limit"], 7);
}

#[test]
fn the_undo_of_a_pruned_plugin_restores_its_configurations() {
    let repository = Repository::start(LIMIT, json!({"limit": 7}));
    repository.write(json!({"_kctl": {"plugins": []}}));
    repository
        .run("apply -f kong.json -y --prune --prune-plugins")
        .ok();
    repository
        .run("diff -f kong.json --prune --prune-plugins --exit-code")
        .ok();

    repository.run("undo --plugin gate -y").ok();
    assert_eq!(repository.config_in_kong()["limit"], 7);
}

#[test]
fn a_failed_probe_rolls_the_release_back_and_writes_no_value() {
    let repository = Repository::start(LIMIT, json!({"limit": 7}));
    repository.commit("1.1.0", LIMIT, json!({"limit": 8}));
    let file = repository.0.temp().join("kong.json");
    let output = repository.0.kctl(&[
        "apply",
        "-yf",
        file.to_str().unwrap(),
        "--probe",
        "GET /no-route",
    ]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_eq!(repository.0.loaded_versions("gate"), [Some("1.0.0".into())]);
    assert_eq!(repository.config_in_kong()["limit"], 7);
}

#[test]
fn an_instance_of_unchanged_sources_is_no_difference() {
    let repository = Repository(Cluster::start(1, 1));
    repository.commit("1.0.0", "", json!({}));
    repository
        .run("plugin install ./gate --as early --priority 900 --all-nodes")
        .ok();
    repository.write(json!({"_kctl": {"plugins": [{"name": "early", "source": "./gate"}]}}));
    repository.run("diff -f kong.json --exit-code").ok();
}

#[test]
fn apply_takes_more_plugins_than_one_batch() {
    let repository = Repository(Cluster::start(1, 1));
    let entries = (0..34).map(|number| {
        let name = format!("p{number}");
        json!({"source": plugins::working(repository.0.temp(), &name, "1.0.0"), "name": name})
    });
    repository.write(json!({"_kctl": {"plugins": Vec::from_iter(entries)}}));
    repository.run("apply -f kong.json -y").ok();
    assert_eq!(
        repository.run("plugin list -o name").ok().lines().count(),
        34
    );
}

#[test]
fn a_plan_for_a_group_with_its_own_files_installs_and_reports() {
    let repository = Repository(Cluster::start_with(1, 1, &["--no-restart"]));
    let own_file = repository.0.temp().join("own.yml");
    fs::write(
        &own_file,
        "_format_version: '3.0'\nplugins: [{name: cors}]\n",
    )
    .unwrap();
    restart_with_settings(
        &repository.0.nodes()[0],
        &[
            ("database", "off"),
            ("declarative_config", own_file.to_str().unwrap()),
        ],
    );
    // An install ends only when the agent has seen its restarted Kong.
    repository.commit("1.0.0", "", json!({}));
    repository.run("plugin install ./gate --all-nodes").ok();

    repository.commit("1.1.0", "", json!({}));
    repository.write(json!({
        "_kctl": {"plugins": [{"name": "gate", "source": "./gate"}]},
        "plugins": [{"name": "cors"}],
    }));
    repository.run("diff -f kong.json --plan-out plan").ok();
    repository.run("apply --plan plan -y").ok();
    repository.run("diff -f kong.json --exit-code").ok();

    let repeated = repository.run("apply --plan plan -y -o json").ok();
    let report: Value = serde_json::from_str(&repeated).unwrap();
    assert_eq!(report["unchanged"], 1);
}
