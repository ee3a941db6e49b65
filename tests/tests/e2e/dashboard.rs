//! The events that the dashboard receives while a cluster changes.

mod browser;
mod fleet;
mod proxy;
mod rest;

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::Instant;

use kctl_tests::cluster::Cluster;
use kctl_tests::wait::deadline;
use kctl_tests::web::follow;
use kctl_tests::{plugins, until};
use serde_json::Value;

/// The `status` events of a member, each with the time when it arrived.
fn statuses(cluster: &Cluster, http: &str) -> mpsc::Receiver<(Instant, Value)> {
    let dir = cluster.dir.clone();
    let url = format!("{http}/events");
    let (events, received) = mpsc::channel();
    std::thread::spawn(move || {
        let mut kind = String::new();
        follow(&dir, None, &url, |line| {
            if let Some(name) = line.strip_prefix("event: ") {
                kind = name.to_owned();
            }
            let data = line.strip_prefix("data: ").filter(|_| kind == "status");
            let view = data.and_then(|data| serde_json::from_str(data).ok());
            view.is_none_or(|view| events.send((Instant::now(), view)).is_ok())
        });
    });
    received
}

fn version_in(view: &Value, node: &str, plugin: &str) -> Option<String> {
    let node = view["nodes"].as_array()?.iter().find(|n| n["id"] == node)?;
    let plugin = node["plugins"]
        .as_array()?
        .iter()
        .find(|p| p["name"] == plugin)?;
    (plugin["stage"] == "Enabled").then(|| plugin["version"].as_str().unwrap().to_owned())
}

#[test]
fn every_members_dashboard_shows_a_plugin_once_it_is_verified() {
    let cluster = Cluster::start(3, 2);
    let streams: Vec<_> = cluster
        .members()
        .iter()
        .map(|m| statuses(&cluster, m["http"].as_str().unwrap()))
        .collect();
    let path = plugins::good(cluster.temp(), "shown", "1.0.0");
    let ran = cluster.kctl(&[
        "plugin",
        "install",
        path.to_str().unwrap(),
        "--all-nodes",
        "--detach",
    ]);
    assert_eq!(ran.code, 0, "{ran:?}");
    let mut loaded = BTreeMap::new();
    until("Kong itself to show the plugin on both nodes", || {
        for node in cluster.nodes() {
            if cluster.loaded(&node, "shown").is_some() {
                loaded
                    .entry(node["id"].as_str().unwrap().to_owned())
                    .or_insert_with(Instant::now);
            }
        }
        (loaded.len() == 2).then_some(())
    });
    for stream in streams {
        let mut shown = BTreeMap::new();
        while shown.len() < 2 {
            let (at, view) = stream.recv_timeout(deadline()).expect("a status event");
            for id in loaded.keys() {
                if version_in(&view, id, "shown").as_deref() == Some("1.0.0") {
                    shown.entry(id.clone()).or_insert(at);
                }
            }
        }
        for (id, at) in shown {
            eprintln!(
                "{id}: shown {:?} after Kong showed it",
                at.saturating_duration_since(loaded[&id])
            );
        }
    }
}
