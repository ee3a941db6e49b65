//! Harm on a route that has under 1 % of a node's requests.
//!
//! The plugin `moody` checks a key on the small route `/r`, where some clients send a wrong one.
//! All other requests go to `/big`, which does not run the plugin.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kctl_tests::clients::Clients;
use kctl_tests::cluster::{Cluster, get};
use kctl_tests::kong_nodes::{create_entity, restart_with_settings};
use kctl_tests::output::assert_contains;
use kctl_tests::until;
use serde_json::json;

use super::groupwide::{adopt_config, set_header};
use super::releases::assert_rolled_back;
use super::{LiveRoute, PLUGIN, access_phase, install, reload_counts};

const CHECKS_KEY: &str = "if kong.request.get_query_arg('key') == 'wrong' then \
    return kong.response.exit(401) end \
    if conf.header == 'x-fails' then return kong.response.exit(500) end";
const ACCEPTS_ALL: &str = "";
const DENIES_ALL: &str = "return kong.response.exit(403)";
const FAILS: &str = "return kong.response.exit(500)";

/// How often each request for `/big` is repeated in the access log.
const COPIES: usize = 100;
const COPY_INTERVAL: Duration = Duration::from_millis(50);

const JSON_FORMAT: &str = r#"log_format as_json escape=json
    '{"time":"$time_iso8601","agent":"$http_user_agent","host":"$host",'
    '"method":"$request_method","uri":"$request_uri","status":$status,'
    '"upstream":"$upstream_status","seconds":$request_time}';
"#;

fn start_cluster(nodes: usize) -> LiveRoute {
    let route = LiveRoute::start(nodes, &access_phase(CHECKS_KEY));
    let cluster = &route.cluster;
    create_entity(
        cluster,
        "/services/s/routes",
        json!({"name": "big", "paths": ["/big"]}),
    );
    for node in cluster.nodes() {
        let url = format!("{}/big", node.proxy);
        until("the big route", || (get(&url).ok()?.0 == 200).then_some(()));
    }
    route
}

/// Fills the logs with 1,000 requests a second, until the result is dropped. Most are copies:
/// a busy machine cannot serve that many, and the node's own figures would then show the harm.
fn start_big_route(cluster: &Cluster) -> impl Sized {
    let nodes = cluster.nodes();
    let copiers = Vec::from_iter(nodes.iter().map(|node| {
        let log = Path::new(&node.prefix).join("logs/access.log");
        let (keep_running, stopped) = mpsc::channel();
        thread::spawn(move || copy_big_requests(&log, &stopped));
        keep_running
    }));
    (copiers, Clients::start_at_rate(&nodes, "/big/sent", 10))
}

fn copy_big_requests(log: &Path, stopped: &mpsc::Receiver<()>) {
    let mut reader = BufReader::new(File::open(log).unwrap());
    let mut writer = File::options().append(true).open(log).unwrap();
    let mut line = String::new();
    while stopped.recv_timeout(COPY_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        while reader.read_line(&mut line).unwrap() > 0 && line.ends_with('\n') {
            if line.contains("/big/sent") {
                let copies = line.replace("/big/sent", "/big/copy").repeat(COPIES);
                writer.write_all(copies.as_bytes()).unwrap();
            }
            line.clear();
        }
    }
}

/// Starts clients with the right key and with a wrong one, and waits until the route has a past.
fn start_small_route(cluster: &Cluster) -> [Clients; 2] {
    let clients = ["/r?key=opensesame", "/r?key=wrong"]
        .map(|target| Clients::start_at_rate(&cluster.nodes(), target, 4));
    clients[0].wait_for_more_requests(30);
    clients
}

/// Installs a release that must pass, and returns kctl's last line.
#[track_caller]
fn upgrade(cluster: &Cluster, version: &str, code: &str, flags: &[&str]) -> String {
    install(cluster, version, &access_phase(code), flags).ok()
}

#[track_caller]
fn assert_stopped_on_one_node(cluster: &Cluster, version: &str, code: &str, words: &[&str]) {
    let before = reload_counts(cluster);
    let output = install(cluster, version, &access_phase(code), &["--no-lint"]);
    assert_rolled_back(&output, words);
    let counts = reload_counts(cluster).into_iter().zip(before);
    assert_eq!(
        counts.filter(|(now, before)| now > before).count(),
        1,
        "{output:?}"
    );
}

#[test]
fn a_release_that_harms_a_small_route_reaches_one_node() {
    let LiveRoute { cluster, .. } = &start_cluster(2);
    let _big = start_big_route(cluster);
    let _small = start_small_route(cluster);

    for (version, code, words) in [
        (
            "2.0.0",
            ACCEPTS_ALL,
            ["DENIALS_VANISHED", "on route r,", "--accept open"],
        ),
        (
            "2.1.0",
            DENIES_ALL,
            ["REJECTIONS_ROSE", "on route r,", "were 4xx"],
        ),
        // Without any earlier 5xx, the figures of the whole node may decide first.
        (
            "2.2.0",
            FAILS,
            ["ERRORS_ROSE", "on route r,", "on other nodes"],
        ),
    ] {
        assert_stopped_on_one_node(cluster, version, code, &words);
    }

    let stdout = upgrade(cluster, "3.0.0", CHECKS_KEY, &[]);
    for words in [" request", " errors\n"] {
        assert_contains(&stdout, words);
    }
    assert!(!stdout.contains("$request_time"), "{stdout}");
    let stdout = upgrade(cluster, "4.0.0", ACCEPTS_ALL, &["--accept", "open", "-v"]);
    assert!(!stdout.contains("served as before"), "{stdout}");
}

#[test]
fn an_idle_route_asks_for_a_probe_and_a_fix_for_denying_everybody_passes() {
    let LiveRoute { cluster, .. } = &start_cluster(2);
    let _big = start_big_route(cluster);
    let stdout = upgrade(cluster, "2.0.0", DENIES_ALL, &[]);
    assert_contains(&stdout, "no request ran the plugin");

    let _small = start_small_route(cluster);
    upgrade(cluster, "2.0.1", CHECKS_KEY, &[]);
}

#[test]
fn a_buffered_json_log_in_an_include_shows_statuses_and_times() {
    let LiveRoute { cluster, .. } = &start_cluster(2);
    let include = cluster.temp().join("formats.conf");
    fs::write(&include, JSON_FORMAT).unwrap();
    let settings = [
        ("nginx_http_include", include.to_str().unwrap()),
        (
            "proxy_access_log",
            "logs/access.log as_json buffer=1m flush=2s",
        ),
    ];
    for node in cluster.nodes() {
        restart_with_settings(&node, &settings);
    }
    let _big = start_big_route(cluster);
    let _small = start_small_route(cluster);

    let slow = format!("ngx.sleep(0.5) {CHECKS_KEY}");
    assert_stopped_on_one_node(cluster, "2.0.0", &slow, &["REQUESTS_SLOW", "on route r,"]);
    assert_stopped_on_one_node(cluster, "2.1.0", FAILS, &["ERRORS_ROSE"]);
}

#[test]
fn configurations_and_removals_are_judged_on_their_routes() {
    let LiveRoute { cluster, .. } = &start_cluster(1);
    adopt_config(cluster);
    let _big = start_big_route(cluster);
    let small = start_small_route(cluster);

    let output = set_header(cluster, "x-fails", &[]);
    for words in ["↺ Rolled back", "ERRORS_ROSE"] {
        assert!(output.stderr.contains(words), "{words}: {output:?}");
    }

    small[0].wait_for_more_requests(10);
    let stdout = cluster.remove(PLUGIN).ok();
    assert_contains(&stdout, "on route r,");
    assert_contains(&stdout, "401 or 403");
}

#[test]
fn a_silenced_log_stops_a_release_that_has_no_probe() {
    let LiveRoute { cluster, .. } = &LiveRoute::start(1, "");
    // `proxy_access_log` still names a file, but nginx writes nothing there.
    restart_with_settings(&cluster.nodes()[0], &[("nginx_proxy_access_log", "off")]);
    let _clients = super::start_clients(&cluster.nodes());

    super::wait_until_blind(cluster);
    let reloads = super::reload_counts(cluster);
    let output = install(cluster, "1.0.1", "", &[]);
    assert_contains(&output.stderr, "nginx_proxy_access_log");
    output.fails_with("STATUSES_UNSEEN");
    assert_eq!(super::reload_counts(cluster), reloads);

    let stdout = install(cluster, "1.0.1", "", &["--probe", "GET /r"]).ok();
    assert_contains(&stdout, "status codes not measured on kong-1");
    for claim in ["served as before", "no traffic seen", "no request ran"] {
        assert!(!stdout.contains(claim), "{stdout}");
    }
}
