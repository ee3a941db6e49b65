//! For how long clients get errors when an upgrade brings a plugin that throws on every request.

use std::path::Path;

use kctl_tests::clients::Clients;
use kctl_tests::plugins;
use kctl_tests::rocks::WebServer;
use kctl_tests::shapes::{until_served, use_on_route_to};

use crate::harness;
use crate::harness::figures::median;
use crate::harness::report::Report;

const NAME: &str = "moody";
const GOOD: &str = "1.0.0";
const THROWS: &str = "function Handler:access(conf) return conf.limits.minute end";

/// Measures `rounds` of such an upgrade, on a real Kong with its Postgres server or on the stand-in.
pub fn run(report: &mut Report, real: Option<(&Path, &str)>, rounds: usize) {
    let cluster = harness::cluster(1, 3, real);
    let upstream = WebServer::start(cluster.temp(), None);
    cluster
        .install(&plugins::good(cluster.temp(), NAME, GOOD))
        .ok();
    use_on_route_to(&cluster, NAME, &upstream.url);
    until_served(&cluster.nodes(), Some(GOOD));
    let clients = Clients::of(&cluster.nodes());

    let upgrade = |round| {
        let broken = plugins::with_code(cluster.temp(), NAME, &format!("2.{round}.0"), THROWS);
        cluster.install(&broken).fails_with("PLUGIN_THROWS");
        until_served(&cluster.nodes(), Some(GOOD));

        let errors = clients.take_errors();
        let (first, last) = errors
            .first()
            .zip(errors.last())
            .expect("no client got an error");
        (*last - *first).as_secs_f64()
    };
    let seconds: Vec<f64> = (0..rounds).map(upgrade).collect();
    report.figure(
        "From the first answer 500 to the last",
        median(&seconds),
        "s",
    );
}
