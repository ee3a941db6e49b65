//! A rehearsal uses what the node knows: its consumers, its settings and its clients' addresses.

use kctl_tests::cluster::Cluster;
use kctl_tests::exit_code;
use kctl_tests::kong_nodes::{create_entity, restart_with_settings};
use kctl_tests::output::assert_contains;
use serde_json::json;

use super::gateway::Gateway;

const HANDLER: &str = r#"local Handler = { PRIORITY = 1000, VERSION = "RELEASE" }
function Handler:access(conf)
  -- EDIT
end
return Handler
"#;

fn start_with_settings(settings: &[(&str, &str)]) -> Gateway {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    restart_with_settings(&cluster.nodes()[0], settings);
    let gateway = Gateway::install_on(cluster, HANDLER);
    gateway.add_route("shop", json!({}));
    gateway
}

#[test]
fn an_anonymous_consumer_that_does_not_exist_stops_the_change() {
    let gateway = Gateway::start(1, HANDLER);
    gateway.add_route("shop", json!({}));
    create_entity(
        &gateway.cluster,
        "/consumers",
        json!({"username": "visitor"}),
    );
    let set = |value: &str| {
        let command = [
            "config",
            "set",
            "key-auth",
            "--route=shop",
            value,
            "--dry-run",
        ];
        gateway.cluster.kctl(&command)
    };

    let output = set("anonymous=visiter");
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(
        &output.stdout,
        "because the consumer visiter does not exist",
    );
    set("anonymous=visitor").ok();
}

#[test]
fn a_change_for_the_anonymous_consumer_concerns_clients_without_credentials() {
    let gateway = Gateway::start(1, HANDLER);
    let cluster = &gateway.cluster;
    create_entity(cluster, "/consumers", json!({"username": "visitor"}));
    gateway.add_route("office", json!({}));
    gateway.add_key_auth("office");
    gateway.add_route("shop", json!({}));
    let fallback = json!({"name": "key-auth", "config": {"anonymous": "visitor"}});
    create_entity(cluster, "/routes/shop/plugins", fallback);
    let target = ["request-termination", "--consumer=visitor"];
    cluster
        .kctl(&[&["config", "set"][..], &target, &["status_code=401", "-y"]].concat())
        .ok();

    let text = cluster
        .kctl(&[&["config", "delete"][..], &target, &["--dry-run"]].concat())
        .ok();
    assert_contains(&text, "▲ route shop, GET without credentials: 401 → 200\n");
    assert!(!text.contains("office"), "{text}");
}

#[test]
fn nginxs_limits_keep_no_request_from_the_plugin() {
    let gateway = start_with_settings(&[
        (
            "nginx_http_limit_req_zone",
            "$server_name zone=all:1m rate=1r/m",
        ),
        ("nginx_proxy_limit_req", "zone=all burst=4 nodelay"),
    ]);
    let edit = "if kong.request.get_query_arg('q') then error('boom') end";
    let output = gateway.rehearse(("-- EDIT", edit), &[]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(&output.stdout, "GET with an invented argument q: 200 → 500");
}

#[test]
fn a_trusted_header_gives_the_clients_address() {
    let gateway = start_with_settings(&[
        ("trusted_ips", "192.0.2.0/24"),
        ("real_ip_header", "X-Forwarded-For"),
    ]);
    let edit = "if not ngx.var.remote_addr:find('^10%.') then return kong.response.exit(403) end";
    let probe = |address: &str| {
        let header = format!("--probe-header=x-forwarded-for: {address}");
        gateway.rehearse(("-- EDIT", edit), &["--probe=GET /shop", &header])
    };
    probe("10.1.2.3").ok();
    assert_eq!(probe("198.51.100.7").code, exit_code::OPERATION_FAILED);
}

#[test]
fn an_error_after_reading_a_setting_that_differs_only_warns() {
    let gateway = Gateway::start(1, HANDLER);
    gateway.add_route("shop", json!({}));
    let edit = "assert(kong.configuration.admin_listen[1] ~= 'off')";
    let text = gateway.rehearse(("-- EDIT", edit), &[]).ok();
    assert_contains(&text, "if guard lacks a setting of the node's Kong");

    let edit = "assert(kong.configuration.real_ip_header == 'other')";
    let output = gateway.rehearse(("-- EDIT", edit), &[]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
}
