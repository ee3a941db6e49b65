//! Konnect's schemas follow the releases on a data plane, and the linter knows Konnect's rules.

mod mock;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, go, plugins, until};
use serde_json::{Value, json};

use super::hybrid::make_lone_data_planes;
use mock::{Konnect, TOKEN};

const HEADER: &str = "{ header = { type = 'string' } },";
const TTL: &str = "{ header = { type = 'string' } }, \
                   { ttl = { type = 'integer', default = 5, required = true } },";
const REQUIRED: &str =
    "{ header = { type = 'string' } }, { key = { type = 'string', required = true } },";
const UNDO: &str = "undo --plugin golden --yes";
const REMOVE: &str = "plugin remove golden --all-nodes --yes";

fn schema_with(fields: &str) -> String {
    let config = format!("{{ type = 'record', fields = {{ {fields} }} }}");
    format!("return {{ name = 'golden', fields = {{ {{ config = {config} }} }} }}")
}

fn write_release(root: &Path, version: &str, fields: &str) -> String {
    let source = plugins::working(root, "golden", version);
    fs::write(
        source.join("kong/plugins/golden/schema.lua"),
        schema_with(fields),
    )
    .unwrap();
    source.display().to_string()
}

struct Setup {
    cluster: Cluster,
    konnect: Konnect,
}

impl Setup {
    fn start() -> Self {
        Self::start_with(1)
    }

    fn start_with(data_planes: usize) -> Self {
        let cluster = Cluster::start_with(1, data_planes, &["--no-restart"]);
        make_lone_data_planes(&cluster);
        until("the advice for data planes", || {
            let output = cluster.kctl(&["config", "set", "cors", "--dry-run"]);
            output
                .stderr
                .contains("from their control plane")
                .then_some(())
        });
        Self {
            cluster,
            konnect: Konnect::start(),
        }
    }

    fn run(&self, line: &str) -> KctlOutput {
        let mut command = self.cluster.command(&Vec::from_iter(line.split(' ')));
        command
            .env("KCTL_KONNECT_URL", &self.konnect.url)
            .env("KCTL_KONNECT_TOKEN", TOKEN);
        let output = KctlOutput::from(command.output().unwrap());
        assert!(!format!("{output:?}").contains(TOKEN), "{output:?}");
        output
    }

    fn install(&self, version: &str, fields: &str) -> KctlOutput {
        let source = write_release(self.cluster.temp(), version, fields);
        self.run(&format!(
            "plugin install {source} --all-nodes --no-traffic-check"
        ))
    }

    #[track_caller]
    fn assert_state(&self, version: Option<&str>, fields: Option<&str>) {
        assert_eq!(
            self.cluster.json(&["plugin", "list"])[0]["version"].as_str(),
            version
        );
        assert_eq!(self.konnect.state().schema, fields.map(schema_with));
    }
}

#[test]
fn schemas_follow_installs_and_undos_and_a_stopped_command_continues() {
    let setup = Setup::start();
    let konnect = &setup.konnect;
    konnect.state().is_group_member = true;
    setup.install("1.0.0", HEADER).fails_with("KONNECT_GROUP");
    konnect.state().is_group_member = false;
    konnect.state().fault = Some(("GET", 307));
    setup.install("1.0.0", HEADER).fails_with("no redirect");
    setup.assert_state(None, None);

    konnect.state().fault = Some(("PUT", 401));
    setup.install("1.0.0", HEADER).fails_with("KONNECT_DENIED");
    setup.assert_state(Some("1.0.0"), None);
    assert_contains(&setup.run("doctor").stdout, "KONNECT_SCHEMA_DIFFERS");
    konnect.state().fault = Some(("PUT", 429));
    setup.install("1.0.0", HEADER).ok();

    konnect.state().config = Some(json!({"header": "x"}));
    setup.install("2.0.0", REQUIRED).fails_with("CONFIG_BREAKS");
    setup.assert_state(Some("1.0.0"), Some(HEADER));
    setup.install("1.1.0", TTL).ok();
    setup.assert_state(Some("1.1.0"), Some(TTL));

    // The nodes keep a field as long as Konnect sends it.
    konnect.state().config = Some(json!({"header": "x", "ttl": 5}));
    setup
        .run(UNDO)
        .fails_with("c1 in workspace shop: config.ttl");
    setup.assert_state(Some("1.1.0"), Some(HEADER));
    konnect.state().config = Some(json!({"header": "x", "ttl": null}));

    // The data planes may lag because they lack a plugin of the same command.
    konnect.state().is_data_plane_behind = true;
    let golden = write_release(setup.cluster.temp(), "1.2.0", HEADER);
    let absent = plugins::working(setup.cluster.temp(), "absent", "1.0.0");
    let install = format!("plugin install {golden} {} --all-nodes", absent.display());
    setup
        .run(&format!("{install} --timeout 1s"))
        .fails_with("already configures absent");
    konnect.state().is_data_plane_behind = false;

    setup.run("undo --yes").ok();
    setup.assert_state(Some("1.0.0"), Some(HEADER));
}

#[test]
fn a_removal_waits_for_all_workspaces_and_data_planes_and_its_undo_restores_the_schema() {
    let setup = Setup::start();
    let konnect = &setup.konnect;
    let source = write_release(setup.cluster.temp(), "1.0.0", HEADER);
    let file = setup.cluster.temp().join("kong.json");
    let plugins = json!([{"name": "golden", "source": source}]);
    let content = json!({"_format_version": "3.0", "_kctl": {"plugins": plugins}});
    fs::write(&file, content.to_string()).unwrap();
    setup
        .run(&format!("apply -f {} --yes", file.display()))
        .ok();

    let plan = setup.run(&format!("{REMOVE} --dry-run -o json")).ok();
    let plan: Value = serde_json::from_str(&plan).unwrap();
    assert_eq!(plan["konnect"][0]["steps"][0], "delete_schema");
    assert!(plan["preview"].is_object(), "{plan}");
    assert_eq!(plan["preview"]["unknown"], Value::Null);
    konnect.state().config = Some(json!({}));
    setup.run(REMOVE).fails_with("c1 in workspace shop");
    setup.run("undo --yes").fails_with("KONNECT_IN_USE");
    setup.assert_state(Some("1.0.0"), Some(HEADER));

    konnect.state().config = None;
    konnect.state().ordering = json!({"before": {"access": ["golden"]}});
    setup.run(REMOVE).fails_with("NAMED_IN_ORDERING");
    konnect.state().ordering = Value::Null;
    konnect.state().is_data_plane_behind = true;
    setup
        .run(&format!("{REMOVE} --timeout 1s"))
        .fails_with("far-away");
    setup.assert_state(Some("1.0.0"), None);
    konnect.state().is_data_plane_behind = false;
    setup.run(REMOVE).ok();
    setup.assert_state(None, None);

    // The second undo finishes the first one instead of taking it back.
    konnect.state().fault = Some(("PUT", 401));
    setup.run("undo --yes").fails_with("KONNECT_DENIED");
    setup.run("undo --yes").ok();
    setup.assert_state(Some("1.0.0"), Some(HEADER));
}

#[test]
fn the_undo_of_a_running_install_looks_for_configurations_too() {
    let setup = Setup::start_with(2);
    let source = write_release(setup.cluster.temp(), "1.0.0", HEADER);
    let install =
        format!("plugin install {source} --all-nodes --canary 1 --pause-after canary --timeout 1s");
    assert_eq!(setup.run(&install).code, exit_code::IN_PROGRESS);

    setup.konnect.state().config = Some(json!({}));
    setup.run("undo 1 --yes").fails_with("KONNECT_IN_USE");
    setup.konnect.state().config = None;
    setup.run("undo 1 --yes").ok();
    setup.assert_state(None, None);
}

#[test]
fn a_plugin_in_go_reaches_the_nodes_and_the_user_uploads_its_schema() {
    if !go::can_build() {
        return;
    }
    let setup = Setup::start();
    let executable = go::build(setup.cluster.temp(), "1.0.0", go::Mode::Good);
    let install = format!(
        "plugin install {} --name golden --all-nodes",
        executable.display()
    );
    assert_contains(&setup.run(&install).stderr, "upload it to Konnect yourself");
    setup.assert_state(Some("1.0.0"), None);
    assert_contains(&setup.run("doctor").stdout, "write a schema.lua");

    setup.konnect.state().schema = Some(schema_with(HEADER));
    let report = setup.run("doctor").stdout;
    assert!(!report.contains("KONNECT_SCHEMA_DIFFERS"), "{report}");
}

#[test]
fn the_linter_checks_the_rules_of_konnect_only_when_asked() {
    let schema = schema_with(HEADER);
    let name_from_path = schema.replace("'golden'", "(...):match('plugins%.([^.]+)')");
    for (file, text, code) in [
        ("api.lua", "return {}".to_owned(), "KONNECT_UNSUPPORTED"),
        (
            "schema.lua",
            format!("require 'cjson' {schema}"),
            "KONNECT_UNSUPPORTED",
        ),
        ("schema.lua", name_from_path, "KONNECT_SCHEMA_UNUSABLE"),
        ("schema.lua", format!("{schema:9000}"), "KONNECT_DOUBTFUL"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let source = plugins::working(root.path(), "golden", "1.0.0");
        fs::write(source.join("kong/plugins/golden").join(file), text).unwrap();
        let mut command = Command::new(kctl_binary());
        command.args(["plugin", "lint"]).arg(source);
        assert!(
            !KctlOutput::from(command.output().unwrap())
                .ok()
                .contains(code)
        );
        let output = KctlOutput::from(command.arg("--konnect").output().unwrap());
        assert_contains(&output.stdout, code);
    }
}

#[test]
fn a_child_process_does_not_inherit_the_token() {
    let root = tempfile::tempdir().unwrap();
    let git = root.path().join("git");
    fs::write(&git, "#!/bin/sh\nexport -p > \"$0.env\"\nexit 1\n").unwrap();
    fs::set_permissions(&git, fs::Permissions::from_mode(0o755)).unwrap();
    let rockspec = root.path().join("p-1.0-1.rockspec");
    let text = "package='p' version='1.0-1' source={url='git+file:///p'} build={type='builtin'}";
    fs::write(&rockspec, text).unwrap();
    Command::new(kctl_binary())
        .args(["plugin", "lint"])
        .arg(rockspec)
        .env("PATH", root.path())
        .env("KCTL_KONNECT_GROUP", "edge")
        .env("KCTL_KONNECT_TOKEN", TOKEN)
        .output()
        .unwrap();
    let inherited = fs::read_to_string(git.with_extension("env")).unwrap();
    assert!(inherited.contains("KCTL_KONNECT_GROUP"));
    assert!(!inherited.contains(TOKEN));
}
