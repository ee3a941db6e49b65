//! The same rate of requests, spread evenly over thousands of routes that a global plugin covers.

use std::fmt::Write as _;

use kctl_protocol::time::Timestamp;
use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{create_entity, restart_with_settings};
use kctl_tests::plugins;
use kctl_tests::resources::status_kib;
use serde_json::{Value, json};

use super::{BATCH_SIZE, LoggedTraffic, NAME, REQUESTS_PER_SECOND, WINDOW, pause_upgrade};
use crate::harness::report::{Report, Target};
use crate::harness::{self, RealKong};
use crate::parts::rehearsal::routes;

pub(super) const ROUTES: usize = 5_000;
/// The stand-in cannot import routes, and takes long to create thousands.
pub(super) const STAND_IN_ROUTES: usize = 200;
/// Of this many routes, one has a regular expression and one a host.
const KINDS: usize = 10;
/// A prime, so that consecutive requests go to distant routes and still reach all.
const ROUTE_STRIDE: usize = 7_919;
/// As long as Kong's default format, and with every field that the agent can use.
const LOG_FORMAT: &str = "full '$remote_addr $msec $host \"$request\" $status $request_time \
    \"$upstream_status\" \"$http_user_agent\" $request_id'";
/// The agent's processor time, in percent of a core.
pub(super) const CPU_TARGET: Target = Target::AtMost(5.0);
/// In percent. The rest is for the last seconds, which the agent has not reported yet.
const ATTRIBUTED_TARGET: Target = Target::AtLeast(90.0);

pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>) {
    let cluster = harness::start_cluster(1, 1, real_kong);
    cluster
        .install(&plugins::working(cluster.temp(), NAME, "1.0.0"))
        .ok();
    create_entity(&cluster, "/plugins", json!({ "name": NAME }));
    let count = create_routes(&cluster, real_kong);
    let settings = [
        ("nginx_http_log_format", LOG_FORMAT),
        ("proxy_access_log", "logs/access.log full"),
    ];
    restart_with_settings(&cluster.nodes()[0], &settings);

    let mut traffic = LoggedTraffic::open(&cluster, |first| build_batch(first, count));
    let agent = traffic.agent_pid.to_string();
    let mut record = |label: &str, core_share: f64| {
        let label = format!("{count} routes, {label}");
        let memory = status_kib(&agent, "VmRSS") as f64 / 1024.0;
        report.check(
            &format!("{label}: share of a core"),
            core_share,
            "%",
            CPU_TARGET,
        );
        report.figure(&format!("{label}: resident memory"), memory, "MiB");
    };

    traffic.simulate(2 * WINDOW);
    // A whole minute, so that it includes the agent's periodic work.
    record("at rest", traffic.simulate(6 * WINDOW));

    let id = pause_upgrade(&cluster, &mut traffic);
    let count_attributed = || {
        let routes = &cluster.operation(&id)["routes"];
        assert_eq!(routes["count"], count, "{routes}");
        routes["total"]["new"]["answers"].as_f64().unwrap()
    };
    record(
        "start of a paused canary",
        traffic.simulate(WINDOW * 9 / 10),
    );
    let attributed_before = count_attributed();
    // Long enough for the agent to read Kong's routes again.
    let duration = 16 * WINDOW;
    record("later in the pause", traffic.simulate(duration));

    let logged = duration.as_secs_f64() * f64::from(REQUESTS_PER_SECOND);
    report.check(
        &format!("{count} routes: requests counted for a route"),
        100.0 * (count_attributed() - attributed_before) / logged,
        "%",
        ATTRIBUTED_TARGET,
    );
}

/// Returns their number.
fn create_routes(cluster: &Cluster, real_kong: Option<RealKong<'_>>) -> usize {
    if real_kong.is_some() {
        routes::import(cluster, 0..ROUTES, build_route);
        return ROUTES;
    }
    for number in 0..STAND_IN_ROUTES {
        create_entity(cluster, "/routes", build_route(number));
    }
    STAND_IN_ROUTES
}

fn build_route(number: usize) -> Value {
    let mut route = routes::build_route(number);
    match number % KINDS {
        0 => route["paths"] = json!([format!(r"~/api/v\d+/r{number}/items/\d+$")]),
        1 => {
            route["hosts"] = json!([format!("h{number}.example.com")]);
            route["paths"] = json!(["/api/"]);
        }
        _ => route["paths"] = json!([format!("/api/v1/r{number}/")]),
    }
    route
}

/// Builds the lines of the requests from number `first` on. No two have the same path.
fn build_batch(first: usize, route_count: usize) -> String {
    let seconds = Timestamp::now().0 as f64 / 1000.0;
    let mut lines = String::new();
    for request in first..first + BATCH_SIZE as usize {
        let route = request * ROUTE_STRIDE % route_count;
        writeln!(
            lines,
            "203.0.113.7 {seconds:.3} h{route}.example.com \
             \"GET /api/v1/r{route}/items/{request}?expand=items HTTP/1.1\" 200 0.012 \"200\" \
             \"Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\" \
             {request:032x}"
        )
        .unwrap();
    }
    lines
}
