//! Plugins that load and throw on requests. The route's upstream is down throughout, so every request logs an error
//! that is not the plugin's.

use std::fs;
use std::path::Path;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::Cluster;
use kctl_tests::shapes::{attach, reshape, text, until_served, use_on_route};
use kctl_tests::{plugins, until};
use serde_json::Value;

use super::{clients, hups, install, problem};

const THROWS: &str = "function Handler:access(conf) return conf.limits.minute end";
const WORDS: &str = "kong/plugins/moody/handler.lua:2: attempt to index field 'limits'";

/// A cluster with the plugin on a route. No proxy has had a request yet.
fn configured(nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(1, nodes, &["--no-restart"]);
    let first = install(&cluster, "1.0.0", "", &[]);
    assert!(
        first
            .out
            .contains("no traffic seen (the plugin has no configurations)"),
        "{first:?}"
    );
    use_on_route(&cluster, "moody");
    cluster
}

fn in_use(nodes: usize) -> Cluster {
    let cluster = configured(nodes);
    until_served(&cluster.nodes(), Some("1.0.0"));
    cluster
}

fn throwing(cluster: &Cluster) -> Option<Value> {
    problem(cluster, "PLUGIN_THROWS")
}

fn until_throwing(cluster: &Cluster, nodes: usize) -> Value {
    until("the errors to show", || {
        throwing(cluster).filter(|item| item["nodes"].as_array().unwrap().len() == nodes)
    })
}

#[test]
fn a_release_that_throws_stops_at_the_node_with_traffic() {
    // The other nodes get no request: one would make them count as busy from their agent's next sample.
    let cluster = configured(3);
    until_served(&cluster.nodes()[2..], Some("1.0.0"));
    let _clients = clients(&cluster.nodes()[2..]);
    until("the node with traffic to come first", || {
        let plan: Value =
            serde_json::from_str(&install(&cluster, "1.1.0", "", &["--dry-run", "-o", "json"]).out)
                .ok()?;
        (plan["steps"][2]["nodes"][0]["node"] == cluster.nodes()[2]["id"]).then_some(())
    });

    let before = hups(&cluster);
    let faults = [
        THROWS,
        "local n = 0 function Handler:access(conf) n = n + 1 return n % 10 == 0 and conf.limits.minute end",
        "function Handler:log(conf) return conf.limits.minute end",
        "function Handler:access(conf) ngx.timer.at(0, function() return conf.limits.minute end) end",
    ];
    for (minor, code) in faults.iter().enumerate() {
        let ran = install(&cluster, &format!("2.{minor}.0"), code, &[]);
        assert!(ran.code == 3, "{code}: {ran:?}");
        assert!(ran.err.contains("PLUGIN_THROWS"), "{code}: {ran:?}");
        assert!(ran.err.contains(WORDS), "{code}: {ran:?}");
        assert!(!ran.err.contains("opensesame"), "{ran:?}");
    }

    assert_eq!(
        hups(&cluster),
        [before[0], before[1], before[2] + 2 * faults.len()]
    );
    let canary = &cluster.nodes()[2];
    let log = fs::read_to_string(Path::new(text(canary, "prefix")).join("logs/error.log")).unwrap();
    let by_agent = log
        .matches(&format!("(SIGHUP) received from {},", canary["agent_pid"]))
        .count();
    assert_eq!(
        by_agent,
        1 + 2 * faults.len(),
        "no install and no rollback waits for `kong reload`"
    );
    until_served(&cluster.nodes(), Some("1.0.0"));
    assert_eq!(throwing(&cluster), None);
}

#[test]
fn only_new_errors_of_the_plugin_itself_count() {
    let cluster = in_use(1);
    let other = plugins::with_code(
        cluster.temp(),
        "angry",
        "1.0.0",
        "function Handler:log() error('not moody') end",
    );
    assert_eq!(cluster.install(&other).code, 0);
    attach(&cluster, "angry");
    // Waiting for the route left some 404s in the log. Among few requests, they would make the upstream's 502s look new.
    let _clients = clients(&cluster.nodes());
    until_throwing(&cluster, 1);

    let logs = "function Handler:access() kong.log.err(select(2, pcall(function() error('caught') end))) end";
    let ran = install(&cluster, "1.1.0", logs, &["--bake", "1s"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains(" requests, no errors; "), "{ran:?}");
    assert!(ran.out.contains("no bake"), "{ran:?}");

    let ran = install(&cluster, "1.2.0", THROWS, &["--no-traffic-check"]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains("not checked"), "{ran:?}");
    until("its errors to show", || {
        cluster.kctl(&["status"]).out.contains(WORDS).then_some(())
    });
    let ran = install(&cluster, "1.3.0", &format!("\n\n{THROWS}"), &[]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(
        ran.out.contains("that the former release had too"),
        "{ran:?}"
    );
    let fix = install(&cluster, "1.4.0", "", &[]);
    assert!(fix.code == 0, "{fix:?}");
    assert!(fix.out.contains(" requests, no errors"), "{fix:?}");
}

#[test]
fn later_errors_show_with_the_command_that_ends_them() {
    let cluster = Cluster::start(1, 3);
    let picky =
        "function Handler:access(conf) return conf.header == 'x-bad' and conf.limits.minute end";
    assert_eq!(install(&cluster, "1.0.0", picky, &[]).code, 0);
    use_on_route(&cluster, "cors");
    let set = |value| {
        cluster
            .kctl(&["config", "set", "moody", value, "-y", "--no-traffic-check"])
            .ok()
    };
    set("header=x-tried");
    let _clients = Clients::of(&cluster.nodes());
    let run_fix = |expected: &str| {
        assert_eq!(until_throwing(&cluster, 3)["fix"], expected);
        let doctor = cluster.kctl(&["doctor"]);
        assert!(doctor.code != 0, "{doctor:?}");
        assert!(doctor.out.contains(WORDS), "{doctor:?}");
        assert!(!doctor.out.contains("healthy"), "{doctor:?}");
        let ran = cluster.kctl(
            &expected
                .split(' ')
                .skip(1)
                .chain(["-y"])
                .collect::<Vec<_>>(),
        );
        assert_eq!(ran.code, 0, "{ran:?}");
        until("the errors to end", || {
            throwing(&cluster).is_none().then_some(())
        });
    };

    // Kong goes on writing to a rotated log until it is told to reopen it.
    let log = Path::new(text(&cluster.nodes()[0], "prefix")).join("logs/error.log");
    fs::rename(&log, log.with_extension("1")).unwrap();
    fs::write(&log, "").unwrap();
    set("header=x-bad");
    run_fix("kctl config undo");

    assert_eq!(
        install(&cluster, "2.0.0", THROWS, &["--no-traffic-check"]).code,
        0
    );
    run_fix("kctl plugin undo moody --all-nodes");
    let undo = cluster.newest_operation();
    let starts: Vec<_> = undo["steps"][2]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|n| &n["started_at"])
        .collect();
    assert_eq!(starts, [starts[0]; 3], "{undo:#}");
}

#[test]
fn probes_check_a_quiet_route() {
    let cluster = in_use(2);
    let guard = "function Handler:access() local get = kong.request.get_header \
                 return kong.response.exit(get('apikey') == 'opensesame' and get('host') == 'shop.test' and 200 or 401) end";
    let probe = [
        "--probe",
        "GET /r",
        "--probe-host",
        "shop.test",
        "--probe-header",
        "apikey: opensesame",
    ];

    let ran = install(&cluster, "1.1.0", guard, &probe[..2]);
    assert!(ran.code == 3, "{ran:?}");
    assert!(ran.err.contains("PROBE_FAILED"), "{ran:?}");
    assert!(ran.err.contains("got status 401"), "{ran:?}");
    let ran = install(&cluster, "1.1.0", guard, &probe);
    assert!(ran.code == 0, "{ran:?}");
    assert!(
        ran.out.contains("no traffic seen; 2 probes passed"),
        "{ran:?}"
    );
    assert!(
        !cluster
            .newest_operation()
            .to_string()
            .contains("opensesame")
    );

    let late = "function Handler:log(conf) return conf.limits.minute end";
    let ran = install(
        &cluster,
        "1.2.0",
        late,
        &["--probe", "GET /r", "--probe-status", "502"],
    );
    assert!(ran.code == 3, "{ran:?}");
    assert!(ran.err.contains(WORDS), "{ran:?}");
}

#[test]
fn the_result_says_what_the_logs_allow_to_check() {
    let cluster = in_use(1);
    let node = &cluster.nodes()[0];
    reshape(node, &[("proxy_access_log", "off")]);
    let _clients = clients(&cluster.nodes());
    let ran = install(&cluster, "1.1.0", "", &[]);
    assert!(ran.code == 0, "{ran:?}");
    assert!(ran.out.contains(" requests, no errors"), "{ran:?}");

    reshape(node, &[("proxy_error_log", "/dev/null")]);
    let ran = install(&cluster, "1.2.0", THROWS, &[]);
    assert!(ran.out.contains("cannot read the error log"), "{ran:?}");
    assert!(!ran.out.contains("no errors"), "{ran:?}");
    assert!(
        cluster
            .kctl(&["status"])
            .out
            .contains("ERROR_LOG_UNREADABLE")
    );
}
