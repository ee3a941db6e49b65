//! Makes the everyday changes by hand, on the same gateway and traffic. Each change ends as soon as
//! it has taken effect: nothing is tested, saved or watched.

use std::time::Instant;

use kctl_tests::cluster::{get, proxy_header, request};
use kctl_tests::everyday::traffic::Traffic;
use kctl_tests::everyday::{CHECKS_KEY, KEYS, PLUGIN, SERVICES, format_path, write_release};
use kctl_tests::kong_nodes::{create_entity, str_field};
use kctl_tests::plugins;
use reqwest::Method;
use serde_json::json;

use super::{CONFIGURED_SERVICE, Gateway, REST_REQUESTS};
use crate::parts::rollout::by_hand::{ByHand, poll_until};

const REMOVED_PLUGIN: &str = "by-hand";

/// Stops the gateway's agents. Returns for each round the seconds of a change of a value, an
/// upgrade and a removal.
pub(super) fn measure(gateway: Gateway, rounds: usize) -> Vec<[f64; 3]> {
    let mut by_hand = ByHand::new(gateway.cluster);
    let traffic = gateway.traffic;
    // Moves the plugin out of the agents' directories, and does not count.
    time_upgrade(&mut by_hand, &traffic, 0);
    Vec::from_iter((1..=rounds).map(|round| {
        [
            time_config(&by_hand, &traffic, round),
            time_upgrade(&mut by_hand, &traffic, round),
            time_removal(&mut by_hand, &traffic),
        ]
    }))
}

/// Times a PATCH until each node has answered one request with the new value.
fn time_config(by_hand: &ByHand, traffic: &Traffic, round: usize) -> f64 {
    let nodes = by_hand.cluster.nodes();
    let admin = &nodes[0].admin;
    let (_, list) = get(&format!("{admin}/services/{CONFIGURED_SERVICE}/plugins")).unwrap();
    let entities = list["data"].as_array().unwrap();
    let entity = entities
        .iter()
        .find(|entity| entity["name"] == PLUGIN)
        .unwrap();
    let url = format!("{admin}/plugins/{}", str_field(entity, "id"));
    let header = format!("x-by-hand-{round}");
    let path = format!("{}?apikey={}", format_path(CONFIGURED_SERVICE, 0), KEYS[0]);

    time_change(traffic, || {
        let body = json!({"config": {"header": header}});
        let (status, answer) = request(Method::PATCH, &url, Some(body)).unwrap();
        assert_eq!(status, 200, "{answer}");
        for node in &nodes {
            poll_until(&format!("{} to set {header}", node.id), || {
                proxy_header(node, &path, &header).is_some()
            });
        }
    })
}

fn time_upgrade(by_hand: &mut ByHand, traffic: &Traffic, round: usize) -> f64 {
    let version = format!("2.{round}.0");
    let source = write_release(by_hand.cluster.temp(), &version, CHECKS_KEY);
    time_change(traffic, || by_hand.install(&source, PLUGIN, &version))
}

fn time_removal(by_hand: &mut ByHand, traffic: &Traffic) -> f64 {
    let source = plugins::working(by_hand.cluster.temp(), REMOVED_PLUGIN, "1.0.0");
    by_hand.install(&source, REMOVED_PLUGIN, "1.0.0");
    for service in &SERVICES[..2] {
        let path = format!("/services/{service}/plugins");
        create_entity(&by_hand.cluster, &path, json!({"name": REMOVED_PLUGIN}));
    }
    time_change(traffic, || by_hand.remove(REMOVED_PLUGIN))
}

fn time_change(traffic: &Traffic, change: impl FnOnce()) -> f64 {
    traffic.wait_for_more_answers(REST_REQUESTS);
    let started_at = Instant::now();
    change();
    started_at.elapsed().as_secs_f64()
}
