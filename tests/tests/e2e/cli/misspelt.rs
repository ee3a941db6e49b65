//! Suggestions for misspelt names.

use kctl_tests::cluster::{Cluster, request};
use kctl_tests::kong_nodes::use_on_route;
use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use reqwest::Method;
use serde_json::json;

#[test]
fn a_misspelt_name_of_each_kind_gets_a_suggestion() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "stamp", "1.0.0"))
        .ok();
    use_on_route(&cluster, "stamp");
    for (path, body) in [
        ("services/billing", json!({"url": "http://127.0.0.1:9"})),
        ("consumers/marta", json!({"username": "marta"})),
    ] {
        let url = format!("{}/{path}", cluster.nodes()[0].admin);
        request(Method::PUT, &url, Some(body)).unwrap();
    }

    for (line, meant) in [
        ("plugin get stmap", "stamp"),
        ("undo --plugin stmap --yes", "stamp"),
        ("plugin get stamp --group defualt", "default"),
        ("plugin pull stamp@1.0.1", "1.0.0"),
        ("node approve kong1", "kong-1"),
        ("plugin outdated --group defualt", "default"),
        ("node get kong1", "kong-1"),
        ("cluster transfer-leader 11", "1"),
        ("operation status stmap", "stamp"),
        ("history --plugin stmap", "stamp"),
        ("config get stmap", "stamp"),
        ("config set stmap -y", "stamp"),
        ("config set stamp --service biling -y", "billing"),
        ("config set stamp --consumer matra -y", "marta"),
        ("config delete stamp --service biling -y", "billing"),
        ("config get --effective --service biling", "billing"),
    ] {
        let output = cluster.kctl(&Vec::from_iter(line.split(' ')));
        let text = format!("{line}: {}{}", output.stdout, output.stderr);
        assert_contains(&text, &format!("did you mean {meant}?"));
    }
}
