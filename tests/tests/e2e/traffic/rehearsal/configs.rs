//! Changes of configurations, whole plans and removals are rehearsed on idle routes.

use std::fs;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::exit_code;
use kctl_tests::kong_nodes::str_field;
use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use serde_json::{Value, json};

use super::gateway::{Edit, Gateway};

/// It throws if `provider` is a malformed pattern.
const HANDLER: &str = r#"local Handler = { PRIORITY = 1000, VERSION = "RELEASE" }
function Handler:access(conf)
  if conf.provider then
    kong.ctx.plugin.position = string.find("partners", conf.provider)
  end
  if conf.key and kong.request.get_header("x-key") ~= conf.key then
    return kong.response.exit(401)
  end
end
return Handler
"#;
/// Throws for every `provider`, but only with one.
const MISREADS_PROVIDER: Edit = ("conf.provider)", "conf.provider.pattern)");
const NO_EDIT: Edit = ("", "");
const DENIAL: &str = "route shop, GET without credentials: 200 → 401";

/// The route `shop` has a configuration that kctl manages, and that passes all requests.
fn start_gateway() -> Gateway {
    let gateway = Gateway::start(1, HANDLER);
    gateway.add_route("shop", json!({}));
    let adopt = ["config", "adopt", "guard", "--route=shop", "-y"];
    gateway.cluster.kctl(&adopt).ok();
    gateway
}

fn set(gateway: &Gateway, args: &[&str]) -> KctlOutput {
    let command = ["config", "set", "guard", "--route=shop"];
    gateway.cluster.kctl(&[&command[..], args].concat())
}

fn read_value(gateway: &Gateway, field: &str) -> Value {
    let cluster = &gateway.cluster;
    let entities = cluster.entities(&cluster.nodes()[0], "guard").unwrap();
    entities[0]["config"][field].clone()
}

/// Writes a decK file with release 2.0.0 and this configuration. Returns the option that reads it.
fn write_commit(gateway: &Gateway, edit: Edit<'_>, config: Value) -> String {
    let source = gateway.write_release("2.0.0", edit);
    let file = json!({
        "_format_version": "3.0",
        "_kctl": {"plugins": [{"name": "guard", "source": source}]},
        "plugins": [{"name": "guard", "route": "shop", "config": config}],
    });
    let path = gateway.cluster.temp().join("commit.json");
    fs::write(&path, file.to_string()).unwrap();
    format!("--file={}", path.display())
}

#[track_caller]
fn assert_refused(output: &KctlOutput) {
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(&output.stdout, "REHEARSAL_FAILED");
    assert_contains(&output.stdout, "nothing was written");
    assert_contains(&output.stdout, "--accept rehearsal");
    assert_eq!(output.stdout.matches("200 → 500").count(), 1, "{output:?}");
}

#[test]
fn a_value_that_makes_a_plugin_throw_is_written_only_if_accepted() {
    let gateway = start_gateway();
    for flag in ["--dry-run", "-y"] {
        assert_refused(&set(&gateway, &["provider=part[ners", flag]));
    }
    assert_eq!(read_value(&gateway, "provider"), Value::Null);

    let text = set(
        &gateway,
        &["provider=part[ners", "-y", "--accept=rehearsal"],
    )
    .ok();
    assert_contains(&text, ", but the rehearsal warns of 1 error");
    assert_eq!(read_value(&gateway, "provider"), "part[ners");
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn a_route_that_closes_or_opens_is_shown_and_stops_nothing() {
    let gateway = start_gateway();
    let output = set(&gateway, &["key=opensesame", "-y", "-o", "json"]);
    assert_eq!(output.stderr.matches(DENIAL).count(), 1, "{output:?}");
    let report: Value = serde_json::from_str(&output.ok()).unwrap();
    assert_contains(
        str_field(&report["rehearsal"]["differences"][0], "message"),
        DENIAL,
    );

    let removal = ["plugin", "remove", "guard", "--all-nodes", "--dry-run"];
    let text = gateway.cluster.kctl(&removal).ok();
    assert_contains(&text, "route shop, GET without credentials: 401 → 200");
    let preview = gateway.cluster.json(&removal);
    assert_eq!(preview["rehearsal"]["differences"][0]["kind"], "opened");
}

#[test]
fn new_code_that_throws_with_new_values_changes_nothing_and_keeps_its_version() {
    let gateway = start_gateway();
    let cluster = &gateway.cluster;
    let file = write_commit(&gateway, MISREADS_PROVIDER, json!({"provider": "partners"}));
    let dry_run = cluster.kctl(&["apply", &file, "--dry-run"]).ok();
    assert_contains(
        &dry_run,
        "Not rehearsed, because --dry-run runs no new code",
    );
    assert_refused(&cluster.kctl(&["diff", &file, "--rehearse"]));
    assert_refused(&cluster.kctl(&["apply", &file, "-y"]));
    assert_eq!(cluster.loaded_versions("guard"), [Some("1.0.0".to_owned())]);

    let file = write_commit(&gateway, NO_EDIT, json!({"key": "opensesame"}));
    let plan = cluster.kctl(&["diff", &file, "--rehearse"]).ok();
    assert!(!plan.contains("with today's configurations"), "{plan}");
    assert_contains(&plan, DENIAL);
    cluster.kctl(&["apply", &file, "-y"]).ok();
}

#[test]
fn the_preview_of_a_removal_names_a_plugin_that_would_throw_at_its_start() {
    let gateway = Gateway::start(1, HANDLER);
    let cluster = &gateway.cluster;
    let code = "function Handler:init_worker() require('kong.plugins.guard.handler') end";
    let audit = plugins::with_code(cluster.temp(), "audit", "1.0.0", code);
    cluster.install_with(&audit, &["--no-lint"]).ok();
    let removal = ["plugin", "remove", "guard", "--all-nodes", "--dry-run"];
    assert_contains(&cluster.kctl(&removal).ok(), "uncaught error in audit");

    gateway.add_route("shop", json!({}));
    assert_contains(&cluster.kctl(&removal).ok(), "uncaught error in audit");
}

#[test]
fn entities_that_kong_still_lacks_have_their_names_from_the_file() {
    let gateway = start_gateway();
    let file = gateway.cluster.temp().join("coming.json");
    let route =
        json!({"name": "refunds", "paths": ["/refunds"], "plugins": [{"name": "key-auth"}]});
    let text = json!({
        "_format_version": "3.0",
        "services": [{"name": "bank", "host": "127.0.0.1", "plugins": [{"name": "cors"}], "routes": [route]}],
        "consumers": [{"username": "zoe", "plugins": [{"name": "request-termination"}]}],
    });
    std::fs::write(&file, text.to_string()).unwrap();

    let plan = gateway
        .cluster
        .kctl(&["diff", "-f", file.to_str().unwrap(), "--rehearse"])
        .ok();
    for place in ["route refunds", "service bank", "consumer zoe"] {
        assert_contains(&plan, &format!("{place}: not rehearsed"));
    }
}
