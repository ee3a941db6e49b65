//! Plugins that load and throw on requests. The route's upstream is down throughout, so every
//! request logs an error that is not the plugin's.
//!
//! `install` rolls out a version of the test plugin `moody`, whose handler contains the given Lua
//! code. The node that gets it first is the canary.

use std::fs;
use std::path::Path;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{attach, restart_with_settings, use_on_route, wait_until_served};
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::{exit_code, plugins, until};
use serde_json::Value;

use super::{find_problem, format_undo_of_newest, install, reload_counts, start_clients};

const THROWS: &str = "function Handler:access(conf) return conf.limits.minute end";
/// The error that [`THROWS`] causes.
const LUA_ERROR: &str = "kong/plugins/moody/handler.lua:2: attempt to index field 'limits'";
/// The index of the operation's step that enables the release on the first nodes.
const FIRST_WAVE_STEP: usize = 2;

/// A cluster with the plugin on a route. No proxy has had a request yet.
fn start_without_requests(nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(1, nodes, &["--no-restart"]);
    let first = install(&cluster, "1.0.0", "", &[]);
    assert!(
        first
            .stdout
            .contains("no traffic seen (the plugin has no configurations)"),
        "{first:?}"
    );
    use_on_route(&cluster, "moody");
    cluster
}

/// Like [`start_without_requests`], once every proxy serves the route.
fn start_serving(nodes: usize) -> Cluster {
    let cluster = start_without_requests(nodes);
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    cluster
}

fn throwing_problem(cluster: &Cluster) -> Option<Value> {
    find_problem(cluster, "PLUGIN_THROWS")
}

fn wait_for_errors_on(cluster: &Cluster, nodes: usize) -> Value {
    until("the errors to show", || {
        throwing_problem(cluster).filter(|item| item["nodes"].as_array().unwrap().len() == nodes)
    })
}

#[test]
fn a_release_that_throws_stops_at_the_node_with_traffic() {
    // Send no request to the other nodes: even one would make them count as having traffic.
    let cluster = start_without_requests(3);
    wait_until_served(&cluster.nodes()[2..], Some("1.0.0"));
    let _clients = start_clients(&cluster.nodes()[2..]);
    until("the node with traffic to come first", || {
        let plan: Value = serde_json::from_str(
            &install(&cluster, "1.1.0", "", &["--dry-run", "-o", "json"]).stdout,
        )
        .ok()?;
        (plan["steps"][FIRST_WAVE_STEP]["nodes"][0]["node"] == cluster.nodes()[2].id).then_some(())
    });

    let before = reload_counts(&cluster);
    // Errors on every request, on every tenth, after the response, and in a timer.
    let faulty_handlers = [
        THROWS,
        "local n = 0 function Handler:access(conf) \
         n = n + 1 return n % 10 == 0 and conf.limits.minute end",
        "function Handler:log(conf) return conf.limits.minute end",
        "function Handler:access(conf) ngx.timer.at(0, \
         function() return conf.limits.minute end) end",
    ];

    for (minor, code) in faulty_handlers.iter().enumerate() {
        let output = install(&cluster, &format!("2.{minor}.0"), code, &[]);
        assert_eq!(
            output.code,
            exit_code::OPERATION_FAILED,
            "{code}: {output:?}"
        );
        assert!(
            output.stderr.contains("PLUGIN_THROWS"),
            "{code}: {output:?}"
        );
        assert!(output.stderr.contains(LUA_ERROR), "{code}: {output:?}");
        // The clients' URLs contain this secret.
        assert!(!output.stderr.contains("opensesam"), "{output:?}");
    }

    // Only the canary reloaded: twice for each release.
    assert_eq!(
        reload_counts(&cluster),
        [before[0], before[1], before[2] + 2 * faulty_handlers.len()]
    );

    // The agent sent each SIGHUP itself: one for the first install, and two for each faulty
    // release.
    let canary = &cluster.nodes()[2];
    let log = fs::read_to_string(Path::new(&canary.prefix).join("logs/error.log")).unwrap();
    let signals_from_agent = log
        .matches(&format!("(SIGHUP) received from {},", canary.agent_pid))
        .count();
    assert_eq!(
        signals_from_agent,
        1 + 2 * faulty_handlers.len(),
        "no install and no rollback waits for `kong reload`"
    );
    wait_until_served(&cluster.nodes(), Some("1.0.0"));
    assert_eq!(throwing_problem(&cluster), None);
}

#[test]
fn only_new_errors_of_the_plugin_itself_count() {
    let cluster = start_serving(1);
    let other = plugins::with_code(
        cluster.temp(),
        "angry",
        "1.0.0",
        "function Handler:log() error('not moody') end",
    );
    cluster.install(&other).ok();
    attach(&cluster, "angry");

    // Waiting for the route left some 404s in the log. Send enough requests first; otherwise the
    // share of the upstream's 502s would seem to rise with the next release.
    let clients = start_clients(&cluster.nodes());
    wait_for_errors_on(&cluster, 1);

    // Neither the other plugin's errors count, nor an error that the plugin catches and logs.
    let logs_caught_error = "function Handler:access() kong.log.err(select(2, \
        pcall(function() error('caught') end))) end";
    let output = install(&cluster, "1.1.0", logs_caught_error, &["--bake", "1s"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("no Lua errors"), "{output:?}");
    assert!(output.stdout.contains("no bake"), "{output:?}");

    // An error that the former release had too does not count, even if it is now on another line.
    let output = install(&cluster, "1.2.0", THROWS, &["--no-traffic-check"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("not checked"), "{output:?}");
    wait_for_status(&cluster, LUA_ERROR);
    // The figures of a route leave out the samples around a reload, so the 500s need later ones.
    clients.wait_for_more_requests(100);
    let output = install(&cluster, "1.3.0", &format!("\n\n{THROWS}"), &[]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stdout.contains("that the former release had too"),
        "{output:?}"
    );

    let fix = install(&cluster, "1.4.0", "", &[]);
    assert_eq!(fix.code, 0, "{fix:?}");
    assert!(fix.stdout.contains("no Lua errors"), "{fix:?}");
}

#[test]
fn later_errors_show_with_the_command_that_ends_them() {
    let cluster = Cluster::start(1, 3);
    let throws_on_bad_config =
        "function Handler:access(conf) return conf.header == 'x-bad' and conf.limits.minute end";
    install(&cluster, "1.0.0", throws_on_bad_config, &[]).ok();
    use_on_route(&cluster, "cors");
    let set = |value| {
        cluster
            .kctl(&["config", "set", "moody", value, "-y", "--no-traffic-check"])
            .ok()
    };
    set("header=x-tried");
    let _clients = Clients::start(&cluster.nodes());

    // Checks that the status suggests this command, and that running it ends the errors.
    let run_fix = |expected: &str| {
        assert_eq!(wait_for_errors_on(&cluster, 3)["fix"], expected);
        let doctor = cluster.kctl(&["doctor"]);
        assert_ne!(doctor.code, 0, "{doctor:?}");
        assert!(doctor.stdout.contains(LUA_ERROR), "{doctor:?}");
        assert!(!doctor.stdout.contains("healthy"), "{doctor:?}");

        let args: Vec<_> = expected.strip_prefix("kctl ").unwrap().split(' ').collect();
        cluster.kctl(&args).ok();
        until("the errors to end", || {
            throwing_problem(&cluster).is_none().then_some(())
        });
    };

    // Rotate one node's log. Kong keeps writing to the renamed file, where the agent must still
    // find the errors.
    let log = Path::new(&cluster.nodes()[0].prefix).join("logs/error.log");
    fs::rename(&log, log.with_extension("1")).unwrap();
    fs::write(&log, "").unwrap();
    set("header=x-bad");
    run_fix(&format_undo_of_newest(&cluster));

    install(&cluster, "2.0.0", THROWS, &["--no-traffic-check"]).ok();
    run_fix(&format_undo_of_newest(&cluster));
    // The undo of a harmful release starts on all nodes at once.
    let undo = cluster.newest_operation();
    let starts: Vec<_> = undo["steps"][FIRST_WAVE_STEP]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|n| &n["started_at"])
        .collect();
    assert_eq!(starts, [starts[0]; 3], "{undo:#}");
}

#[test]
fn probes_check_a_quiet_route() {
    let cluster = start_serving(2);
    let guard = "function Handler:access() local get = kong.request.get_header return \
        kong.response.exit(get('apikey') == 'opensesamé' and get('host') \
        == 'shop.test' and 200 or 401) end";
    let probe = [
        "--probe",
        "GET /r",
        "--probe-host",
        "shop.test",
        "--probe-header",
        "apikey: opensesamé",
    ];

    // The probe needs its host and its header to pass, and the header's value is never shown.
    let output = install(&cluster, "1.1.0", guard, &probe[..2]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(output.stderr.contains("PROBE_FAILED"), "{output:?}");
    assert!(output.stderr.contains("got status 401"), "{output:?}");

    let output = install(&cluster, "1.1.0", guard, &probe);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        ["no client's request ran", "2 probes passed"]
            .iter()
            .all(|words| output.stdout.contains(words)),
        "{output:?}"
    );
    assert!(!cluster.newest_operation().to_string().contains("opensesam"));

    // A probe with the expected status still reveals an error in the log phase.
    let throws_in_log_phase = "function Handler:log(conf) return conf.limits.minute end";
    let output = install(
        &cluster,
        "1.2.0",
        throws_in_log_phase,
        &["--probe", "GET /r", "--probe-status", "502"],
    );
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert!(output.stderr.contains(LUA_ERROR), "{output:?}");
}

#[test]
fn the_result_claims_no_errors_only_if_the_error_log_is_readable() {
    let cluster = start_serving(1);
    let node = &cluster.nodes()[0];
    restart_with_settings(node, &[("proxy_access_log", "off")]);
    let _clients = start_clients(&cluster.nodes());
    let probe = ["--probe", "GET /r", "--probe-status", "502"];
    let output = install(&cluster, "1.1.0", "", &probe);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stdout.contains("no Lua errors"), "{output:?}");

    assert_contains(&cluster.kctl(&["status"]).ok(), "STATUSES_UNSEEN");
    assert_contains(&cluster.kctl(&["doctor"]).ok(), "STATUSES_UNSEEN");
    let plan = install(&cluster, "1.1.1", "", &["--dry-run", "-o", "json"]).ok();
    assert_contains(&plan, "kctl does not see status codes");

    restart_with_settings(node, &[("proxy_error_log", "/dev/null")]);
    let output = install(&cluster, "1.2.0", "", &probe);
    assert!(
        output.stdout.contains("cannot read the error log"),
        "{output:?}"
    );
    assert!(!output.stdout.contains("no Lua errors"), "{output:?}");
    assert_contains(&cluster.kctl(&["status"]).stdout, "ERROR_LOG_UNREADABLE");
}
