//! An outage of Kong's database is one problem, and no fault of a release.

use std::fs;
use std::path::PathBuf;

use kctl_tests::cluster::Cluster;
use kctl_tests::lone::LoneKong;
use kctl_tests::relay::Relay;
use kctl_tests::shapes::{text, until_served};
use kctl_tests::{plugins, until};
use serde_json::Value;

use super::{PLUGIN, Shop, access, clients, install, problem};

const OUTAGE: &str = "DATABASE_UNREACHABLE";

/// The database of a cluster: a directory for stand-ins, Postgres behind a relay for real Kongs.
struct Database {
    relay: Option<Relay>,
    directory: PathBuf,
    /// Exists during an outage.
    away: PathBuf,
}

impl Database {
    fn with_cluster(nodes: usize) -> (Self, Cluster) {
        let server = std::env::var("KCTL_TEST_KONG").and(std::env::var("KCTL_TEST_PG"));
        let (relay, cluster) = match server {
            Ok(server) => {
                let mut url = reqwest::Url::parse(&server).unwrap();
                let relay = Relay::to(&format!(
                    "{}:{}",
                    url.host_str().unwrap(),
                    url.port().unwrap_or(5432)
                ))
                .unwrap();
                url.set_ip_host(relay.address.ip()).unwrap();
                url.set_port(Some(relay.address.port())).unwrap();
                (
                    Some(relay),
                    Cluster::start_with(1, nodes, &["--no-restart", "--pg", url.as_str()]),
                )
            }
            Err(_) => (None, Cluster::start_with(1, nodes, &["--no-restart"])),
        };
        let directory = cluster.temp().join("dev/datastore");
        fs::create_dir_all(&directory).unwrap();
        (
            Self {
                relay,
                directory,
                away: cluster.temp().join("away"),
            },
            cluster,
        )
    }

    fn cut(&self) {
        self.relay.iter().for_each(Relay::cut);
        fs::rename(&self.directory, &self.away).unwrap();
    }

    fn mend(&self) {
        fs::rename(&self.away, &self.directory).unwrap();
        self.relay.iter().for_each(Relay::mend);
    }

    /// A handler that throws during an outage, like one that looks up credentials.
    fn dependent_code(&self) -> String {
        access(&format!(
            "local f = io.open('{}') if f then f:close() error('no credentials') end",
            self.away.display()
        ))
    }
}

fn begin(cluster: &Cluster, version: &str, code: &str, flags: &[&str]) -> String {
    install(cluster, version, code, &[flags, &["--detach"]].concat()).ok();
    text(&cluster.newest_operation(), "id").to_owned()
}

fn codes(problems: &Value) -> Vec<&str> {
    problems
        .as_array()
        .unwrap()
        .iter()
        .map(|problem| text(problem, "code"))
        .collect()
}

#[test]
fn a_bake_under_traffic_waits_and_blames_no_plugin() {
    let (database, cluster) = Database::with_cluster(2);
    let shop = Shop::on(cluster, "");
    let cluster = &shop.cluster;
    let clients = clients(&cluster.nodes());
    let id = begin(
        cluster,
        "1.1.0",
        &database.dependent_code(),
        &["--bake", "1h"],
    );
    cluster.waits_for(&id, "BAKING");

    database.cut();
    cluster.waits_for(&id, OUTAGE);
    let before = clients.fewest_requests();
    until("requests during the outage", || {
        (clients.fewest_requests() > before + 100).then_some(())
    });
    assert!(!clients.take_errors().is_empty());
    until("both nodes to report it", || {
        problem(cluster, OUTAGE).filter(|item| item["nodes"][1].is_string())
    });
    assert_eq!(codes(&cluster.json(&["status"])["attention"]), [OUTAGE]);
    let doctor = cluster.kctl(&["doctor"]);
    assert!(doctor.out.contains("Postgres at"), "{doctor:?}");
    assert!(!doctor.out.contains(PLUGIN), "{doctor:?}");
    cluster
        .kctl(&["config", "set", PLUGIN, "header=x-other", "-y"])
        .fails_with(OUTAGE);

    database.mend();
    cluster.waits_for(&id, "BAKING");
    cluster.promote(&id);
    assert_eq!(cluster.wait_ended(&id)["phase"], "Succeeded");
}

#[test]
fn a_bad_release_still_fails_and_rollbacks_and_removals_go_on() {
    let (database, cluster) = Database::with_cluster(2);
    let shop = Shop::on(cluster, "");
    let cluster = &shop.cluster;
    let _clients = clients(&cluster.nodes());

    database.cut();
    let id = begin(cluster, "1.1.0", &access("error('boom')"), &[]);
    cluster.waits_for(&id, OUTAGE);
    database.mend();
    assert_eq!(cluster.wait_ended(&id)["error"]["code"], "PLUGIN_THROWS");

    let id = begin(cluster, "1.2.0", "", &["--bake", "1h"]);
    cluster.waits_for(&id, "BAKING");
    database.cut();
    cluster.kctl(&["operation", "abort", &id, "--detach"]).ok();
    cluster.waits_for(&id, OUTAGE);
    database.mend();
    cluster.wait_ended(&id);
    until_served(&cluster.nodes(), Some("1.0.0"));

    database.cut();
    cluster
        .kctl(&["plugin", "remove", PLUGIN, "--all-nodes", "-y", "--detach"])
        .ok();
    let id = text(&cluster.newest_operation(), "id").to_owned();
    cluster.waits_for(&id, OUTAGE);
    database.mend();
    assert_eq!(cluster.wait_ended(&id)["phase"], "Succeeded");
}

#[test]
fn a_local_install_fails_at_its_deadline_and_names_the_database() {
    let (database, cluster) = Database::with_cluster(1);
    let kong = LoneKong::of(cluster);
    kong.install(&plugins::good(kong.temp(), PLUGIN, "1.0.0"))
        .ok();

    database.cut();
    assert_eq!(codes(&kong.json(&["status"])["attention"]), [OUTAGE]);
    let doctor: Value = serde_json::from_str(&kong.kctl(&["doctor", "-o", "json"]).out).unwrap();
    assert_eq!(codes(&doctor["findings"])[0], OUTAGE);
    let upgrade = plugins::good(kong.temp(), PLUGIN, "1.1.0");
    kong.kctl(&[
        "plugin",
        "install",
        upgrade.to_str().unwrap(),
        "--node-deadline",
        "5s",
    ])
    .fails_with("the database was not back");

    database.mend();
    kong.install(&upgrade).ok();
}
