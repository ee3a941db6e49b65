//! An upgrade is rehearsed on its own routes, without clients (I27, docs/reference/rehearsal.md).

mod configs;
mod exploration;
mod gateway;
mod limits;
mod node_facts;

use kctl_tests::cluster::Cluster;
use kctl_tests::go::{self, Mode};
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, plugins};
use serde_json::json;

use self::gateway::Gateway;
use super::releases::assert_rolled_back;
use super::{LiveRoute, PLUGIN, access_phase, reload_counts, start_clients};

/// An auth plugin that also reports to a collector and writes a file.
const HANDLER: &str = r#"local Handler = { PRIORITY = 1000, VERSION = "RELEASE" }
function Handler:access(conf)
  -- EDIT
  if conf.key and kong.request.get_header("x-key") ~= conf.key then
    return kong.response.exit(401, { message = "no key" })
  end
  kong.service.request.set_header("x-user", "ann")
  kong.service.request.set_header("x-worker", ngx.worker.pid())
end
function Handler:log()
  ngx.timer.at(0, function() ngx.socket.tcp():connect("127.0.0.1", PORT) end)
  local file = assert(io.open("AUDIT", "a"))
  file:write("a request")
  file:close()
end
return Handler
"#;
const PROBE: [&str; 4] = ["--probe", "GET /pay", "--probe-header", "x-key: opensesame"];

/// Two idle nodes with `guard` 1.0.0 on the routes `pay`, `public` and `keyed`. The last one has
/// `key-auth` too.
fn start_gateway() -> Gateway {
    let gateway = Gateway::start(2, HANDLER);
    gateway.add_route("pay", json!({"key": "opensesame"}));
    gateway.add_route("public", json!({}));
    gateway.add_route("keyed", json!({"key": "other"}));
    gateway.add_key_auth("keyed");
    gateway
}

#[test]
fn a_release_that_opens_throws_or_denies_a_probe_reaches_no_node() {
    let gateway = start_gateway();
    let reloads = reload_counts(&gateway.cluster);
    let opens = ("Handler:access", "Handler:acess");
    let throws = (
        "-- EDIT",
        "if kong.request.get_method() == 'POST' then error(conf.key) end",
    );
    let denies = ("x-key", "x-token");

    for (version, edit, expected) in [
        (
            "2.0.0",
            opens,
            "route pay, GET without credentials: 401 → 200",
        ),
        ("2.1.0", throws, "→ 500, uncaught error in"),
        ("2.2.0", denies, "route pay, probe GET /pay: 200 → 401"),
    ] {
        let output = gateway.install(version, edit, &PROBE);
        assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
        assert_contains(&output.stderr, "REHEARSAL_FAILED");
        assert_contains(&output.stderr, expected);
        assert!(!output.stderr.contains("opensesame"), "{output:?}");
    }
    assert_eq!(reload_counts(&gateway.cluster), reloads);

    let accepted = gateway.install("2.0.0", opens, &["--accept", "open"]).ok();
    assert_contains(&accepted, "but the rehearsal warns of 1 opening");
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn a_dry_run_names_differences_and_assumptions_and_changes_nothing() {
    let gateway = start_gateway();
    let reloads = reload_counts(&gateway.cluster);
    let asks_provider = (
        "-- EDIT",
        "assert(ngx.socket.tcp():connect('127.0.0.1', PORT))",
    );

    for (edit, expected) in [
        (("", ""), "Rehearsed 3 of 3 configurations: no differences"),
        (
            ("x-user", "x-name"),
            "the upstream no longer gets the header x-user",
        ),
        (
            ("1000", "2000"),
            "route keyed: guard now runs before key-auth",
        ),
    ] {
        let output = gateway.rehearse(edit, &[]);
        assert_eq!(output.code, 0, "{output:?}");
        assert_contains(&(output.stderr + &output.stdout), expected);
    }
    // Every gateway meets an outage, so that assumption excuses no error.
    let output = gateway.rehearse(asks_provider, &[]);
    assert_contains(
        &output.stdout,
        "if the service of guard refuses the connection",
    );
    output.fails_with("REHEARSAL_FAILED");
    assert_eq!(reload_counts(&gateway.cluster), reloads);
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn accepting_the_rehearsal_keeps_the_checks_on_traffic() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    let _clients = start_clients(&cluster.nodes());
    let code = access_phase("return conf.limits.minute");
    let throws = plugins::with_code(cluster.temp(), PLUGIN, "2.0.0", &code);
    cluster.install(&throws).fails_with("--accept rehearsal");

    let output = cluster.install_with(&throws, &["--accept", "rehearsal"]);
    assert_rolled_back(&output, &["▲ route r, GET", "PLUGIN_THROWS"]);
}

#[test]
fn a_release_in_go_that_panics_reaches_no_node() {
    if !go::can_build() {
        return;
    }
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&go::build(cluster.temp(), "1.0.0", Mode::Good))
        .ok();
    go::guard_route(&cluster.nodes()[0], go::NAME);
    let reloads = reload_counts(&cluster);

    let panics = go::build(cluster.temp(), "2.0.0", Mode::Panic);
    let install = ["plugin", "install", panics.to_str().unwrap(), "--all-nodes"];
    let probe = ["--probe", "GET /r", "--probe-header", "x-key: secret"];
    cluster
        .kctl(&[install, probe].concat())
        .fails_with("route r, probe GET /r: 200 → a crash, panic: the plugin fails");
    assert_eq!(reload_counts(&cluster), reloads);
}
