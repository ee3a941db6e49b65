//! The dashboard (docs/reference/dashboard.md). This file tests the server-sent events that keep its pages
//! current; the modules test the pages, the local proxy and the API.

mod browser;
mod proxy;
mod rest;

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::Instant;

use kctl_tests::cluster::Cluster;
use kctl_tests::wait::deadline;
use kctl_tests::web::follow_lines;
use kctl_tests::{plugins, until};
use serde_json::Value;

/// The `status` events of a member, each with the time when it arrived.
fn subscribe_to_status(cluster: &Cluster, http: &str) -> mpsc::Receiver<(Instant, Value)> {
    let dir = cluster.dir.clone();
    let url = format!("{http}/events");
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut kind = String::new();

        // The closure returns whether to read on.
        follow_lines(&dir, None, &url, |line| {
            if let Some(name) = line.strip_prefix("event: ") {
                kind = name.to_owned();
            }
            if kind == "status"
                && let Some(data) = line.strip_prefix("data: ")
                && let Ok(status) = serde_json::from_str(data)
            {
                return sender.send((Instant::now(), status)).is_ok();
            }
            true
        });
    });
    receiver
}

fn enabled_version(status: &Value, node: &str, plugin: &str) -> Option<String> {
    let node = status["nodes"]
        .as_array()?
        .iter()
        .find(|n| n["id"] == node)?;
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
        .map(|m| subscribe_to_status(&cluster, m["http"].as_str().unwrap()))
        .collect();
    let path = plugins::working(cluster.temp(), "shown", "1.0.0");
    cluster.install_with(&path, &["--detach"]).ok();
    let mut loaded_at = BTreeMap::new();
    until("Kong itself to show the plugin on both nodes", || {
        for node in cluster.nodes() {
            if cluster.loaded_version(&node, "shown").is_some() {
                loaded_at
                    .entry(node.id.clone())
                    .or_insert_with(Instant::now);
            }
        }
        (loaded_at.len() == 2).then_some(())
    });

    // Every member's stream must follow. The delays are printed, but not asserted.
    for stream in streams {
        let mut shown_at = BTreeMap::new();
        while shown_at.len() < 2 {
            let (received_at, status) = stream.recv_timeout(deadline()).expect("a status event");
            for id in loaded_at.keys() {
                if enabled_version(&status, id, "shown").as_deref() == Some("1.0.0") {
                    shown_at.entry(id.clone()).or_insert(received_at);
                }
            }
        }
        for (id, received_at) in shown_at {
            eprintln!(
                "{id}: shown {:?} after Kong showed it",
                received_at.saturating_duration_since(loaded_at[&id])
            );
        }
    }
}
