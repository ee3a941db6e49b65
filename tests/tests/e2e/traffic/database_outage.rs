//! An outage of Kong's database during a change. Operations wait for its end, the status reports it
//! as one problem, and the errors that it causes do not count against a release.
//!
//! A [`LiveRoute`] is a cluster with the test plugin `moody` 1.0.0 on the route `/r`. `install`
//! rolls out another version, whose handler contains the given Lua code.

use std::fs;
use std::path::PathBuf;

use kctl_tests::cluster::Cluster;
use kctl_tests::kong_nodes::{str_field, wait_until_served};
use kctl_tests::local_kong::LocalKong;
use kctl_tests::relay::Relay;
use kctl_tests::{plugins, until};
use serde_json::Value;

use super::{LiveRoute, PLUGIN, access_phase, find_problem, install, start_clients};

const OUTAGE: &str = "DATABASE_UNREACHABLE";

/// The database of a cluster: a directory for simulated Kongs, or else Postgres behind a relay.
struct Database {
    relay: Option<Relay>,
    directory: PathBuf,
    /// Where `directory` is moved during an outage.
    moved_directory: PathBuf,
}

impl Database {
    fn start_with_cluster(nodes: usize) -> (Self, Cluster) {
        let is_real_kong = std::env::var("KCTL_TEST_KONG").is_ok();
        let mut relay = None;
        let cluster = if is_real_kong && let Ok(server) = std::env::var("KCTL_TEST_PG") {
            let (started_relay, url) = start_postgres_relay(&server);
            relay = Some(started_relay);
            Cluster::start_with(1, nodes, &["--no-restart", "--pg", url.as_str()])
        } else {
            Cluster::start_with(1, nodes, &["--no-restart"])
        };

        // A real Kong does not use this directory, but the plugin of `dependent_code` does.
        let directory = cluster.temp().join("dev/datastore");
        fs::create_dir_all(&directory).unwrap();
        let database = Self {
            relay,
            directory,
            moved_directory: cluster.temp().join("away"),
        };
        (database, cluster)
    }

    fn disconnect(&self) {
        self.relay.iter().for_each(Relay::disconnect);
        fs::rename(&self.directory, &self.moved_directory).unwrap();
    }

    fn reconnect(&self) {
        fs::rename(&self.moved_directory, &self.directory).unwrap();
        self.relay.iter().for_each(Relay::reconnect);
    }

    /// A handler that throws during an outage, like one that looks up credentials.
    fn dependent_code(&self) -> String {
        access_phase(&format!(
            "local f = io.open('{}') if f then f:close() error('no credentials') end",
            self.moved_directory.display()
        ))
    }
}

/// Starts a relay to the Postgres at the URL `server`. Also returns the URL that leads through it.
fn start_postgres_relay(server: &str) -> (Relay, reqwest::Url) {
    let mut url = reqwest::Url::parse(server).unwrap();
    let address = format!("{}:{}", url.host_str().unwrap(), url.port().unwrap_or(5432));
    let relay = Relay::start(&address).unwrap();
    url.set_ip_host(relay.address.ip()).unwrap();
    url.set_port(Some(relay.address.port())).unwrap();
    (relay, url)
}

fn start_install(cluster: &Cluster, version: &str, code: &str, flags: &[&str]) -> String {
    install(cluster, version, code, &[flags, &["--detach"]].concat()).ok();
    str_field(&cluster.newest_operation(), "id").to_owned()
}

fn codes(problems: &Value) -> Vec<&str> {
    problems
        .as_array()
        .unwrap()
        .iter()
        .map(|problem| str_field(problem, "code"))
        .collect()
}

#[test]
fn a_bake_under_traffic_waits_and_blames_no_plugin() {
    let (database, cluster) = Database::start_with_cluster(2);
    let route = LiveRoute::on_cluster(cluster, "");
    let cluster = &route.cluster;
    let clients = start_clients(&cluster.nodes());
    let id = start_install(
        cluster,
        "1.1.0",
        &database.dependent_code(),
        &["--bake", "1h"],
    );
    cluster.wait_for_reason(&id, "BAKING");

    // The outage begins while the rollout watches its first wave, and makes the plugin throw.
    database.disconnect();
    cluster.wait_for_reason(&id, OUTAGE);
    let before = clients.fewest_requests();
    until("requests during the outage", || {
        (clients.fewest_requests() > before + 100).then_some(())
    });
    assert!(!clients.take_errors().is_empty());
    until("both nodes to report it", || {
        find_problem(cluster, OUTAGE).filter(|item| item["nodes"][1].is_string())
    });
    assert_eq!(codes(&cluster.json(&["status"])["attention"]), [OUTAGE]);

    // Other commands name the database too, and not the plugin.
    let doctor = cluster.kctl(&["doctor"]);
    assert!(doctor.stdout.contains("Postgres at"), "{doctor:?}");
    assert!(!doctor.stdout.contains(PLUGIN), "{doctor:?}");
    cluster
        .kctl(&["config", "set", PLUGIN, "header=x-other", "-y"])
        .fails_with(OUTAGE);

    database.reconnect();
    cluster.wait_for_reason(&id, "BAKING");
    cluster.promote(&id);
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
}

#[test]
fn a_bad_upgrade_a_rollback_and_a_removal_continue_after_an_outage() {
    let (database, cluster) = Database::start_with_cluster(2);
    let route = LiveRoute::on_cluster(cluster, "");
    let cluster = &route.cluster;
    let _clients = start_clients(&cluster.nodes());

    // An upgrade waits for the database, and is then judged as usual.
    database.disconnect();
    let id = start_install(cluster, "1.1.0", &access_phase("error('boom')"), &[]);
    cluster.wait_for_reason(&id, OUTAGE);
    database.reconnect();
    assert_eq!(
        cluster.wait_until_ended(&id)["error"]["code"],
        "PLUGIN_THROWS"
    );

    // A rollback waits and continues.
    let id = start_install(cluster, "1.2.0", "", &["--bake", "1h"]);
    cluster.wait_for_reason(&id, "BAKING");
    database.disconnect();
    cluster.kctl(&["operation", "abort", &id, "--detach"]).ok();
    cluster.wait_for_reason(&id, OUTAGE);
    database.reconnect();
    cluster.wait_until_ended(&id);
    wait_until_served(&cluster.nodes(), Some("1.0.0"));

    // So does a removal.
    database.disconnect();
    cluster
        .kctl(&["plugin", "remove", PLUGIN, "--all-nodes", "-y", "--detach"])
        .ok();
    let id = str_field(&cluster.newest_operation(), "id").to_owned();
    cluster.wait_for_reason(&id, OUTAGE);
    database.reconnect();
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
}

#[test]
fn a_local_install_fails_at_its_deadline_and_names_the_database() {
    let (database, cluster) = Database::start_with_cluster(1);
    let kong = LocalKong::from_cluster(cluster);
    kong.install(&plugins::working(kong.temp(), PLUGIN, "1.0.0"))
        .ok();

    database.disconnect();
    assert_eq!(codes(&kong.json(&["status"])["attention"]), [OUTAGE]);
    let doctor: Value = serde_json::from_str(&kong.kctl(&["doctor", "-o", "json"]).stdout).unwrap();
    assert_eq!(codes(&doctor["findings"])[0], OUTAGE);
    let upgrade = plugins::working(kong.temp(), PLUGIN, "1.1.0");
    kong.kctl(&[
        "plugin",
        "install",
        upgrade.to_str().unwrap(),
        "--node-deadline",
        "5s",
    ])
    .fails_with("the database was not back");

    database.reconnect();
    kong.install(&upgrade).ok();
}
