//! `kctl plugin try` as a plugin's test suite (docs/reference/plugin-tests.md).

use std::fs;
use std::path::Path;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::output::assert_contains;
use kctl_tests::plugins;
use serde_json::Value;

use super::{build_command, try_plugin};

const GREETER: &str = "function Handler:access(conf)
  kong.service.request.set_header('x-user', kong.client.get_consumer().username)
end";
const FRAGILE: &str = "function Handler:access(conf)
  if kong.request.get_header('x-debug') then error('no debugger') end
  if conf.header == 'never' then
    kong.log.warn('unreachable')
  end
end";
const GATEWAY: &str = r#"
_format_version: "3.0"
_plugin_configs:
  usual: {header: x-shop}
services:
- name: shop
  host: 127.0.0.1
  routes:
  - name: cart
    paths: [/cart]
    plugins:
    - name: key-auth
    - {name: greeter, _config: usual}
consumers:
- username: ann
  keyauth_credentials:
  - key: ${{ env "DECK_KEY" }}
"#;
const KEY: &str = "anns-secret-key";

fn try_on_gateway(source: &Path, gateway: &str, args: &[&str]) -> KctlOutput {
    let file = source.with_file_name("kong.yaml");
    fs::write(&file, gateway).unwrap();
    let mut command = build_command(source, args);
    command.arg("-f").arg(file).env("DECK_KEY", KEY);
    command.output().unwrap().into()
}

#[test]
fn probes_use_the_routes_and_consumers_of_a_deck_file() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "greeter", "1.0.0", GREETER);
    let order = format!("--probe=POST /cart 200\napikey: {KEY}\n\n[7]");
    let args = [
        order.as_str(),
        "--probe=/cart 401",
        "--probe=/nowhere 404",
        "--strict",
        "-ojson",
    ];

    let text = try_on_gateway(&source, GATEWAY, &args).ok();
    let result: Value = serde_json::from_str(&text).unwrap();
    let request = &result["requests"][0];
    assert_eq!(request["route"], "cart");
    assert_eq!(request["upstream"]["headers"]["x-user"][0], "ann");
    assert_eq!(request["upstream"]["body"], "[7]");
    assert_eq!(request["response"]["headers"]["x-shop"][0], "1.0.0");
    assert!(!text.contains(KEY), "{text}");
}

#[test]
fn a_variable_in_the_body_of_a_probe_is_masked_without_a_deck_file() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::working(temp.path(), "hello", "1.0.0");
    let body = format!("--probe-body=login {KEY}");
    let mut command = build_command(&source, &["--probe=POST /", &body]);
    let output = command.env("DECK_KEY", KEY).output().unwrap();
    assert_contains(&KctlOutput::from(output).ok(), "login ****");
}

#[test]
fn releases_are_compared_on_the_routes_of_a_deck_file() {
    let temp = tempfile::tempdir().unwrap();
    let former = plugins::working(temp.path(), "greeter", "1.0.0");
    let code = "function Handler:access() error('broken') end";
    let new = plugins::with_code(temp.path(), "greeter", "2.0.0", code);
    let against = format!("--against={}", former.display());
    try_on_gateway(&new, GATEWAY, &[&against]).fails_with("an upgrade would fail: route cart");
}

#[test]
fn each_of_several_plugins_gets_its_fields() {
    let temp = tempfile::tempdir().unwrap();
    let first = plugins::working(temp.path(), "first", "1.0.0");
    let second = plugins::working(temp.path(), "second", "2.0.0");
    let args = [second.to_str().unwrap(), "header=x-a", "second.header=x-b"];

    let text = try_plugin(&first, &args).ok();
    assert_contains(&text, "x-a: 1.0.0");
    assert_contains(&text, "x-b: 2.0.0");
    assert_contains(&text, ": 2 requests");
}

#[test]
fn invented_requests_find_errors_and_leave_unreachable_lines() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "fragile", "1.0.0", FRAGILE);
    let handler = source.join("kong/plugins/fragile/handler.lua");
    let lcov = temp.path().join("lcov.info");

    let text = try_plugin(&source, &["--lcov", lcov.to_str().unwrap()]).ok();
    assert_contains(&text, "but invented requests show 1 error");
    assert_contains(&text, &format!("lines not run: {}:5", handler.display()));
    let lcov = fs::read_to_string(lcov).unwrap();
    assert_contains(&lcov, &format!("SF:{}\n", handler.display()));
    assert_contains(&lcov, "DA:4,1\nDA:5,0\n");

    try_plugin(&source, &["--strict"]).fails_with("PLUGIN_THROWS");
}

#[test]
fn a_plugin_that_did_not_run_fails() {
    let temp = tempfile::tempdir().unwrap();
    let handler = "return { PRIORITY = 640, VERSION = '1.0.0', preread = function() end }";
    let porter = plugins::write(
        temp.path(),
        "porter",
        "porter",
        Some(handler),
        Some(plugins::SCHEMA),
    );
    try_plugin(&porter, &[]).fails_with("PLUGIN_NOT_RUN");

    let greeter = plugins::working(temp.path(), "greeter", "1.0.0");
    let disabled = GATEWAY.replace("_config: usual", "enabled: false");
    try_on_gateway(&greeter, &disabled, &[]).fails_with("configurations are disabled");
}

#[test]
fn the_linter_runs_first() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "slip", "1.0.0", "function Handler:acess() end");
    assert_contains(&try_plugin(&source, &[]).ok(), "did you mean access?");

    let broken = plugins::with_code(temp.path(), "slip", "2.0.0", "do return end");
    try_plugin(&broken, &[]).fails_with("--no-lint");
}

#[test]
fn a_syntax_error_has_one_code_with_and_without_the_linter() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "slip", "1.0.0", "if then");
    try_plugin(&source, &[]).fails_with("PLUGIN_SYNTAX_ERROR");
    try_plugin(&source, &["--no-lint"]).fails_with("PLUGIN_SYNTAX_ERROR");
}

#[test]
fn a_stray_word_gets_a_hint() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::working(temp.path(), "hello", "1.0.0");
    let empty_server = format!("--rocks-server=file://{}", temp.path().display());
    try_plugin(&source, &["header", "X-Foo", &empty_server]).fails_with("write FIELD=VALUE");
}

#[test]
fn a_file_for_konnect_is_tried_like_any_other() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "greeter", "1.0.0", GREETER);
    let gateway = format!("{GATEWAY}_konnect: {{control_plane_name: europe}}\n");
    assert_contains(&try_on_gateway(&source, &gateway, &[]).ok(), "/cart → 200");
}

#[test]
fn a_placeholder_in_place_of_a_protocol_is_named() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "greeter", "1.0.0", GREETER);
    for (filled, unfilled, place) in [
        ("host: 127.0.0.1", "url: $BACKEND", "service shop: `url`"),
        (
            "host: 127.0.0.1",
            "protocol: $SCHEME",
            "service shop: `protocol`",
        ),
        (
            "paths: [/cart]",
            "protocols: [$SCHEME]",
            "route cart: `protocols`",
        ),
    ] {
        try_on_gateway(&source, &GATEWAY.replace(filled, unfilled), &[]).fails_with(place);
    }
}

#[test]
fn a_placeholder_in_a_service_without_the_plugin_only_warns() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "greeter", "1.0.0", GREETER);
    let gateway = GATEWAY.replace("services:", "services:\n- {name: mail, url: $MAILER}");
    let text = try_on_gateway(&source, &gateway, &["-ojson"]).ok();
    assert_contains(&text, "service mail: `url`");
}

#[test]
fn a_rejected_expression_names_the_variable_of_the_router() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::with_code(temp.path(), "greeter", "1.0.0", GREETER);
    let gateway = GATEWAY.replace("paths: [/cart]", r#"expression: http.path ^= "/basket""#);
    try_on_gateway(&source, &gateway, &[]).fails_with("KONG_ROUTER_FLAVOR=expressions");
}
