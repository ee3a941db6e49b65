//! A rehearsal varies what the plugin reads and what the stubs answer, to reach the changed lines.

use std::process::Command;

use kctl_tests::cluster::KctlOutput;
use kctl_tests::kong_nodes::str_field;
use kctl_tests::output::assert_contains;
use kctl_tests::{exit_code, skip, until};
use serde_json::{Value, json};

use super::gateway::{Edit, Gateway};

/// Depending on its configuration, it compares a key, asks an identity provider, or does neither.
const HANDLER: &str = r#"local cjson = require "cjson.safe"
local http = require "resty.http"
local Handler = { PRIORITY = 1000, VERSION = "RELEASE" }

local function is_active(provider, token)
  local answer = http.new():request_uri(provider, { headers = { authorization = token } })
  local claims = answer and answer.status == 200 and cjson.decode(answer.body)
  return type(claims) == "table" and claims.active
end

function Handler:access(conf)
  -- FIRST STEP
  if kong.request.get_method() == "OPTIONS" then
    return
  end
  if conf.key and kong.request.get_header("x-key") ~= conf.key then
    return kong.response.exit(401)
  end
  if conf.provider then
    local token = kong.request.get_header("authorization")
    if not is_active(conf.provider, token) then
      return kong.response.exit(401)
    end
  end
end
-- LATER PHASE
return Handler
"#;
const KEY: &str = "opensesame";

const ACCEPTS_ANY_KEY: Edit = ("~= conf.key", "== nil");
const IGNORES_REVOCATION: Edit = (" and claims.active", "");
const OPENS_WITHOUT_ASKING: Edit = ("if not is_active", "if token and not is_active");
const MISSPELLS_METHOD: Edit = ("OPTIONS", "OPTION");
const MISSPELLS_FUNCTION: Edit = ("get_method", "get_metod");
/// Kong returns nil for a body that exceeds nginx's buffer.
const MEASURES_BODY: Edit = (
    "-- FIRST STEP",
    "kong.ctx.plugin.size = #kong.request.get_raw_body()",
);
const EXPECTS_CONTENT_TYPE: Edit = (
    "-- LATER PHASE",
    "function Handler:header_filter()
       if kong.response.get_source() ~= 'service' then return end
       kong.ctx.plugin.is_json = kong.response.get_header('content-type'):find('json')
     end",
);
/// A good release, if the real upstream always sends that field.
const COUNTS_ITEMS: Edit = (
    "-- LATER PHASE",
    "function Handler:response()
       if kong.service.response.get_status() ~= 200 then return end
       kong.ctx.plugin.count = #cjson.decode(kong.service.response.get_raw_body()).items
     end",
);
/// Only the ticket `letmein` has this digest, so no invented request reaches line 13.
const CHECKS_TICKET: Edit = (
    "-- FIRST STEP",
    "if ngx.md5(kong.request.get_header('x-ticket') or '') == '0d107d09f5bbe40cade3de5c71e9e9b7' then
       kong.ctx.plugin.has_ticket = true
     end",
);

fn start_with_key() -> Gateway {
    let gateway = Gateway::start(1, HANDLER);
    gateway.add_route("pay", json!({"key": KEY}));
    gateway
}

fn start_with_three_routes() -> Gateway {
    let gateway = start_with_key();
    gateway.add_route("files", json!({"provider": gateway.format_peer_url()}));
    gateway.add_route("public", json!({}));
    gateway
}

/// Returns the report of a rehearsal that has to fail.
#[track_caller]
fn rehearse_failure(gateway: &Gateway, edit: Edit<'_>) -> Value {
    let output = gateway.rehearse(edit, &["-o", "json"]);
    assert_eq!(output.code, exit_code::OPERATION_FAILED, "{output:?}");
    assert_contains(&output.stderr, "REHEARSAL_FAILED");
    assert!(!output.stdout.contains(KEY), "{output:?}");
    let mut operation: Value = serde_json::from_str(&output.stdout).unwrap();
    operation["rehearsal"].take()
}

#[test]
fn a_fault_that_a_client_can_cause_stops_the_upgrade_with_one_line() {
    let gateway = start_with_three_routes();
    for (edit, request, change) in [
        (
            ACCEPTS_ANY_KEY,
            "route pay, GET with an invented header x-key",
            "401 → 200",
        ),
        (
            OPENS_WITHOUT_ASKING,
            "route files, GET without credentials",
            "401 → 200",
        ),
        (MEASURES_BODY, "POST with a large", "attempt to get length"),
    ] {
        let report = rehearse_failure(&gateway, edit);
        let differences = report["differences"].as_array().unwrap();
        assert_eq!(differences.len(), 1, "{report:#}");
        assert_eq!(differences[0]["assumptions"], json!([]), "{report:#}");
        assert_contains(str_field(&differences[0], "message"), request);
        assert_contains(str_field(&differences[0], "change"), change);
    }
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn ignoring_a_denial_of_the_provider_fails_twice_with_equal_reports() {
    let gateway = start_with_three_routes();
    let report = rehearse_failure(&gateway, IGNORES_REVOCATION);
    assert_contains(
        str_field(&report["differences"][0], "message"),
        "401 → 200, if the service of guard answers 200",
    );
    assert_eq!(rehearse_failure(&gateway, IGNORES_REVOCATION), report);
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn a_new_denial_or_an_error_that_depends_on_a_good_answer_only_warns() {
    let gateway = start_with_three_routes();
    let text = gateway.rehearse(MISSPELLS_METHOD, &[]).ok();
    assert_contains(&text, "▲ route pay, OPTIONS without credentials: 200 → 401");

    let text = gateway.rehearse(COUNTS_ITEMS, &[]).ok();
    assert_contains(&text, "attempt to get length of field 'items'");
    assert_contains(
        &text,
        "but the rehearsal warns of 1 error, if the upstream answers",
    );

    let output = gateway.rehearse(EXPECTS_CONTENT_TYPE, &[]);
    assert_contains(&output.stdout, "if the upstream answers 404");
    output.fails_with("REHEARSAL_FAILED");
    gateway.assert_nothing_left_the_rehearsal();
}

#[test]
fn a_changed_line_is_named_until_a_probe_runs_it() {
    let gateway = Gateway::start(1, HANDLER);
    gateway.add_route("public", json!({}));

    let text = gateway.rehearse(CHECKS_TICKET, &[]).ok();
    assert_contains(
        &text,
        "no differences in what was tested; ran 1 of 2 changed lines",
    );
    assert_contains(&text, "changed lines not run: handler.lua:13;");
    assert_contains(&text, "--probe");

    let probe = ["--probe=GET /public", "--probe-header=x-ticket: letmein"];
    let text = gateway.rehearse(CHECKS_TICKET, &probe).ok();
    assert_contains(
        &text,
        "no differences in what was tested; ran 2 of 2 changed lines",
    );
}

#[test]
fn a_fault_behind_key_auth_stops_the_upgrade_without_a_probe() {
    let gateway = Gateway::start(1, HANDLER);
    gateway.add_route("keyed", json!({}));
    gateway.add_key_auth("keyed");

    let report = rehearse_failure(&gateway, MISSPELLS_FUNCTION);
    assert_contains(
        str_field(&report["differences"][0], "message"),
        "route keyed, GET with a valid key: 200 → 500",
    );
}

#[test]
fn the_printed_command_repeats_the_finding_on_the_node() {
    if Command::new("curl").arg("--version").output().is_err() {
        return skip("curl is not installed");
    }
    let gateway = start_with_key();
    let text = gateway.rehearse(MEASURES_BODY, &[]).stdout;
    let command = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("$ "))
        .expect(&text);
    let proxy = gateway.cluster.nodes()[0]
        .proxy
        .replace("127.0.0.1", "localhost");
    assert_contains(command, &format!("{proxy}/pay"));

    wait_until_printed(command, "HTTP/1.1 401");
    gateway
        .install("2.0.0", MEASURES_BODY, &["--accept", "rehearsal"])
        .ok();
    wait_until_printed(command, "HTTP/1.1 500");
}

fn wait_until_printed(command: &str, text: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).env("no_proxy", "localhost");
    until(text, || {
        let output = KctlOutput::from(shell.output().unwrap());
        output.stdout.contains(text).then_some(())
    });
}
