//! For how long clients get errors when an upgrade brings a plugin that throws for each of them.

use kctl_tests::clients::Clients;
use kctl_tests::kong_nodes::{use_on_route_to, wait_until_served};
use kctl_tests::plugins;
use kctl_tests::rocks::WebServer;

use crate::harness::figures::median;
use crate::harness::report::Report;
use crate::harness::{self, RealKong};

pub const LABEL: &str = "From the first answer 500 to the last";
const NAME: &str = "moody";
const WORKING_VERSION: &str = "1.0.0";
/// Loads without an error, but throws for each client, because `conf.limits` is nil.
const THROWING_CODE: &str = "function Handler:access(conf)
  if kong.request.get_query_arg('key') then return conf.limits.minute end
end";

/// Measures `rounds` of such an upgrade, on a real Kong with its Postgres server or on the
/// stand-in.
pub fn run(report: &mut Report, real_kong: Option<RealKong<'_>>, rounds: usize) {
    let cluster = harness::start_cluster(1, 3, real_kong);
    let upstream = WebServer::start(cluster.temp(), None);
    cluster
        .install(&plugins::working(cluster.temp(), NAME, WORKING_VERSION))
        .ok();
    use_on_route_to(&cluster, NAME, &upstream.url);
    wait_until_served(&cluster.nodes(), Some(WORKING_VERSION));
    let clients = Clients::start(&cluster.nodes());

    let mut seconds = Vec::new();
    for round in 0..rounds {
        // kctl notices the errors and rolls the upgrade back.
        let broken_plugin =
            plugins::with_live_code(cluster.temp(), NAME, &format!("2.{round}.0"), THROWING_CODE);
        cluster.install(&broken_plugin).fails_with("PLUGIN_THROWS");
        wait_until_served(&cluster.nodes(), Some(WORKING_VERSION));

        let errors = clients.take_errors();
        let first = errors.first().expect("no client got an error");
        let last = errors.last().unwrap();
        seconds.push((*last - *first).as_secs_f64());
    }

    report.figure(LABEL, median(&seconds), "s");
}
