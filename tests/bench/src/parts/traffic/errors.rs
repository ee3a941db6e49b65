//! A plugin with thousands of configurations throws for one request in ten, and quotes a secret.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;

use kctl_protocol::digest::Digest;
use kctl_tests::kong_nodes::{create_entity, restart_with_settings};
use kctl_tests::output::wait_for_status;
use kctl_tests::resources::status_kib;
use kctl_tests::workers::Workers;
use kctl_tests::{plugins, until};
use serde_json::{Value, json};

use super::many_routes::{CPU_TARGET, ROUTES, STAND_IN_ROUTES};
use super::{BATCH_SIZE, LOG_LINE, LoggedTraffic, NAME, WINDOW};
use crate::harness::report::Report;
use crate::harness::{self, RealKong};
use crate::parts::rehearsal::routes;

const REQUESTS_PER_ERROR: usize = 10;
const SCHEMA: &str = "return { name = 'NAME', fields = { { config = { type = 'record', fields = {
  { dsn = { type = 'string', encrypted = true } }, { tenant = { type = 'string' } } } } } } }";
const HANDLER: &str = "return { PRIORITY = 801, VERSION = '1.0.0' }";

pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>) {
    let cluster = harness::start_cluster(1, 1, real_kong);
    let plugin = plugins::write(cluster.temp(), NAME, NAME, Some(HANDLER), Some(SCHEMA));
    cluster.install(&plugin).ok();
    let count = real_kong.map_or(STAND_IN_ROUTES, |_| ROUTES);
    if real_kong.is_some() {
        routes::import(&cluster, 0..count, build_route);
    } else {
        for number in 0..count {
            create_entity(&cluster, "/routes", routes::build_route(number));
            create_entity(
                &cluster,
                &format!("/routes/r{number}/plugins"),
                build_plugin(number),
            );
        }
    }
    let node = &cluster.nodes()[0];
    restart_with_settings(node, &[]);

    let prefix = Path::new(&node.prefix);
    let worker = until("a worker", || Workers::of(prefix).serving.pop_first());
    let error_log = OpenOptions::new()
        .append(true)
        .open(prefix.join("logs/error.log"))
        .unwrap();
    let mut traffic = LoggedTraffic::open(&cluster, |first| {
        let requests = (first..first + BATCH_SIZE as usize).step_by(REQUESTS_PER_ERROR);
        let errors =
            requests.map(|request| build_error(worker, request / REQUESTS_PER_ERROR % count));
        (&error_log)
            .write_all(String::from_iter(errors).as_bytes())
            .unwrap();
        LOG_LINE.repeat(BATCH_SIZE as usize)
    });

    // From the first error on, and long enough for the agent to read the configurations twice.
    let core_share = traffic.simulate(18 * WINDOW);
    wait_for_status(&cluster, "handler.lua:2: cannot connect to ****");
    let label = format!("{count} configurations, 1000 errors a second");
    report.check(
        &format!("{label}: share of a core"),
        core_share,
        "%",
        CPU_TARGET,
    );
    let memory = status_kib(&traffic.agent_pid.to_string(), "VmRSS") as f64 / 1024.0;
    report.figure(&format!("{label}: resident memory"), memory, "MiB");
}

fn build_dsn(number: usize) -> String {
    let password = Digest::of(&number.to_be_bytes()).hex();
    format!(
        "postgres://app:{}@db.example.com/t{number}",
        &password[..24]
    )
}

fn build_plugin(number: usize) -> Value {
    let config = json!({"dsn": build_dsn(number), "tenant": format!("tenant-{number}")});
    json!({"name": NAME, "config": config})
}

fn build_route(number: usize) -> Value {
    let mut route = routes::build_route(number);
    route["plugins"] = json!([build_plugin(number)]);
    route
}

fn build_error(worker: i32, number: usize) -> String {
    format!(
        "2026/12/27 10:00:00 [error] {worker}#0: *7 [kong] init.lua:406 [{NAME}] \
         /opt/kctl/gen/1/kong/plugins/{NAME}/handler.lua:2: cannot connect to {}, \
         client: 203.0.113.7, server: kong, request: \"GET /r{number}/ HTTP/1.1\", \
         host: \"shop.example.com\"\n",
        build_dsn(number)
    )
}
