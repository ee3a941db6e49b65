//! A comparison finds the inputs that a change concerns, and says when it has tested nothing.

use kctl_tests::output::assert_contains;
use serde_json::json;

use super::upgrade::Upgrade;

const DOOR: &str = r#"function Handler:access(conf)
  for _, path in ipairs(conf.open_paths) do
    if kong.request.get_path() == path then return end
  end
  return kong.response.exit(401)
end"#;
/// No invented ticket has this digest.
const TICKET_CHECK: &str = r#"function Handler:access(conf)
  if ngx.md5(kong.request.get_header("x-ticket") or "") == "0d107d09f5bbe40cade3de5c71e9e9b7" then
    kong.service.request.set_header("x-user", "ann")
    kong.service.request.set_header("x-role", "guest")
  end
  if conf.token then
    kong.service.request.set_header("x-token", "set")
  end
  -- LAST STEP
end"#;

#[test]
fn without_a_changed_line_that_ran_the_result_is_untested() {
    let upgrade = Upgrade::of(TICKET_CHECK, json!({}));
    let text = upgrade.describe(("ann", "bob"));
    assert_contains(&text, "▲ sample 2.0.0 on");
    assert_contains(
        &text,
        "not really tested, because no changed line ran; ran 0 of 1",
    );
    assert_contains(
        &text,
        "not run: handler.lua:4; if a request reaches them, add it with --probe",
    );

    let text = upgrade.describe((r#"kong.service.request.set_header("x-role", "guest")"#, ""));
    assert_contains(
        &text,
        "removed lines not run by the former release: handler.lua:5",
    );

    let text = upgrade.describe(("x-token", "x-tokens"));
    assert_contains(&text, "changed lines not run: handler.lua:8\n");
}

#[test]
fn without_a_request_that_passed_the_result_is_untested() {
    let code = TICKET_CHECK.replace("-- LAST STEP", "return kong.response.exit(403)");
    let text = Upgrade::of(&code, json!({})).describe(("x-ticket", "X-Ticket"));
    assert_contains(
        &text,
        "not really tested, because no request passed, before or after",
    );
}

#[test]
fn a_pattern_that_has_lost_an_anchor_is_found() {
    let code = r#"function Handler:access()
  local order = kong.request.get_header("x-order") or ""
  if not order:match("^ord%d+$") then return kong.response.exit(403) end
end"#;
    let upgrade = Upgrade::of(code, json!({}));
    for edit in [("^ord", "ord"), ("+$", "+")] {
        upgrade.compare(edit, &[]).fails_with("403 → 200");
    }
}

#[test]
fn a_new_default_of_the_schema_is_sent() {
    Upgrade::of(DOOR, json!({}))
        .compare((r#""/a/status""#, r#""/a/status", "/a/orders""#), &[])
        .fails_with("GET with '/a/orders' in the path: 401 → 200");
}

#[test]
fn a_path_that_the_configuration_allows_may_begin_to_pass_but_not_in_a_new_place() {
    let code = r#"function Handler:access(conf)
  if kong.request.get_path() ~= conf.allowed_path:upper() then return kong.response.exit(403) end
end"#;
    let config = json!({"allowed_path": "/a/public"});
    let text = Upgrade::of(code, config.clone()).describe((":upper()", ""));
    assert_contains(
        &text,
        "▲ route a, GET with config.allowed_path in the path: 403 → 200",
    );

    Upgrade::of(&code.replace(":upper()", ""), config)
        .compare(("get_path() ~=", "get_path():sub(-9) ~="), &[])
        .fails_with("403 → 200");
}

#[test]
fn bodies_are_chunked_and_on_both_sides_of_a_configured_size() {
    let code = r#"function Handler:access(conf)
  local length = tonumber(kong.request.get_header("content-length")) or #(kong.request.get_raw_body() or "")
  if length > conf.max_size * 1024 then return kong.response.exit(413) end
end"#;
    let upgrade = Upgrade::of(code, json!({"max_size": 3}));
    let text = upgrade.describe(("length >", "length >="));
    assert_contains(&text, "body of exactly config.max_size KiB: 200 → 413");
    let text = upgrade.describe((r#"#(kong.request.get_raw_body() or "")"#, "0"));
    assert_contains(
        &text,
        "a chunked body of just over config.max_size KiB: 413 → 200",
    );
}

#[test]
fn a_service_answers_with_the_statuses_that_the_code_knows() {
    let code = r#"local http = require "resty.http"
function Handler:access()
  local answer = http.new():request_uri("http://quota.example/")
  if answer and answer.status == 429 then return kong.response.exit(429) end
end"#;
    let text = Upgrade::of(code, json!({})).describe(("exit(429)", "exit(402)"));
    assert_contains(&text, "429 → 402, if the service of sample answers 429");
}

#[test]
fn a_valid_key_is_also_sent_in_the_query() {
    let code = r#"function Handler:access()
  if not kong.request.get_header("apikey") and kong.client.get_credential() then
    kong.response.set_header("x-hint", "use-a-header")
  end
end"#;
    let mut upgrade = Upgrade::of(code, json!({}));
    upgrade.gateway["services"][0]["plugins"] = json!([{"name": "key-auth"}]);
    let text = upgrade.describe(("x-hint", "x-tip"));
    assert_contains(&text, "GET with a valid key (in the argument apikey)");
}

#[test]
fn a_new_order_of_query_arguments_is_shown() {
    let code = r#"function Handler:access()
  local pairs = {}
  for pair in kong.request.get_raw_query():gmatch("[^&]+") do table.insert(pairs, pair) end
  -- SORT
  kong.service.request.set_raw_query(table.concat(pairs, "&"))
end"#;
    let text = Upgrade::of(code, json!({})).describe(("-- SORT", "table.sort(pairs)"));
    assert_contains(
        &text,
        "GET with several arguments: it now reorders the query arguments",
    );
}

#[test]
fn an_http_route_to_a_grpc_service_is_rehearsed() {
    let mut upgrade = Upgrade::of(TICKET_CHECK, json!({}));
    upgrade.gateway["services"][0]["url"] = json!("grpc://upstream.example:9000");
    upgrade
        .compare(("-- LAST STEP", "error('boom')"), &[])
        .fails_with("an upgrade would fail");
}
