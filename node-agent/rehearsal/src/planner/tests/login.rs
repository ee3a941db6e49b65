//! Kong 3.4 and 3.9 accept the signatures and the hash in these tests.

use super::*;
use crate::explore::describe;
use crate::plan::{ClientKind, PlannedRequest};
use crate::run::PluginInput;

fn plugin(name: &str, config: Value) -> Value {
    json!({"name": name, "config": config})
}

fn write_file(guards: &[Value]) -> Value {
    json!({"routes": [route("a", guards)], "plugins": [{"name": "mine"}]})
}

fn list_usual_requests(plan: &RehearsalPlan) -> impl Iterator<Item = &PlannedRequest> {
    plan.requests.iter().filter(|request| {
        let mut credentials = request.credentials.iter();
        credentials.all(|credential| credential.holder == ClientKind::Usual)
    })
}

/// Each usual request as its method and the plugins for which it has credentials.
fn list_logins(plan: &RehearsalPlan) -> Vec<String> {
    let mut logins = Vec::new();
    for request in list_usual_requests(plan) {
        let mut words = vec![request.head.method.as_str()];
        words.extend(
            request
                .credentials
                .iter()
                .map(|credential| credential.plugin.as_str()),
        );
        logins.push(words.join(" "));
    }
    logins
}

fn read_last_header<'a>(plan: &'a RehearsalPlan, wanted: &str) -> &'a str {
    let headers = &list_usual_requests(plan).last().unwrap().head.headers;
    &headers.iter().find(|(name, _)| name == wanted).unwrap().1
}

#[test]
fn a_route_behind_key_auth_gets_a_key_of_the_document() {
    let plan = plan_file(write_file(&[json!({"name": "key-auth"})]));
    assert_eq!(list_logins(&plan), ["GET", "GET key-auth", "POST key-auth"]);
    assert_eq!(
        column(&plan, "keyauth_credentials", "key"),
        [read_last_header(&plan, "apikey")]
    );
    assert_eq!(
        column(&plan, "keyauth_credentials", "consumer"),
        column(&plan, "consumers", "id")
    );
    // The node's Kong may not load the plugin that defines this table.
    assert!(plan.document["acls"].is_null());
}

#[test]
fn a_credential_goes_where_its_plugin_looks() {
    let cases = [
        (
            "key-auth",
            json!({"key_names": ["X_Key"]}),
            PluginInput::Header("x-key".into()),
        ),
        (
            "key-auth",
            json!({"key_in_header": false}),
            PluginInput::Argument("apikey".into()),
        ),
        (
            "jwt",
            json!({"header_names": []}),
            PluginInput::Argument("jwt".into()),
        ),
        (
            "jwt",
            json!({"header_names": {}, "cookie_names": ["t"]}),
            PluginInput::Cookie("t".into()),
        ),
        (
            "oauth2",
            json!({"auth_header_name": "token"}),
            PluginInput::Header("token".into()),
        ),
    ];
    for (name, config, input) in cases {
        let plan = plan_file(write_file(&[plugin(name, config)]));
        assert_eq!(plan.requests[1].credentials[0].inputs, [input]);
    }
}

#[test]
fn further_logins_use_each_place_and_each_algorithm_of_real_consumers() {
    let guards = [
        plugin("jwt", json!({"cookie_names": ["t"]})),
        plugin(
            "key-auth",
            json!({"key_in_query": false, "key_in_body": true}),
        ),
    ];
    let mut file = write_file(&guards);
    let secrets = ["ES256", "HS512"].map(|name| json!({"key": name, "algorithm": name}));
    file["consumers"] = json!([{"username": "u", "jwt_secrets": secrets}]);
    let plan = plan_file(file);
    assert_eq!(
        Vec::from_iter(plan.requests[3..].iter().map(describe)),
        [
            "GET with a valid key and a valid token (in the cookie t)",
            "GET with a valid key and a valid token (in the argument jwt)",
            "GET with a valid key and a valid token (HS512)",
            "GET with a valid key and a valid token (ES256)",
            "POST with a valid token and a valid key (in the field apikey)",
        ]
    );
    let mut algorithms = column(&plan, "jwt_secrets", "algorithm");
    algorithms.sort_unstable();
    assert_eq!(algorithms, ["ES256", "HS256", "HS512"]);
}

#[test]
fn credentials_have_valid_signatures() {
    let cases = [
        (
            "jwt",
            json!({}),
            "nEhm8xoBMcCd-xPfC6W8e5nEvz09V4QgPZszWmqjfDc",
        ),
        (
            "jwt",
            json!({"secret_is_base64": true, "key_claim_name": "azp"}),
            "DT3H3U-W9i9SL3qpWf9SoYQRbqcFLbMQryhWf3z72Bs",
        ),
        (
            "hmac-auth",
            json!({}),
            "hb2qgHquizblMnTVRPZAxTvODSFUxaI3x7yvsXOo7mc=",
        ),
    ];
    for (name, config, signature) in cases {
        let plan = plan_file(write_file(&[plugin(name, config)]));
        let header = read_last_header(&plan, "authorization");
        assert!(header.contains(signature), "{header}");
    }
}

#[test]
fn a_password_is_hashed_if_kong_will_not_hash_it() {
    let mut file = write_file(&[json!({"name": "basic-auth"})]);
    file["_transform"] = json!(false);
    assert_eq!(
        column(&plan_file(file), "basicauth_credentials", "password"),
        ["c5ff92fee73afebd6f6835e8f3fb6d64d9c6b916"]
    );
}

#[test]
fn the_document_drops_demands_on_the_time_and_the_body() {
    let plan = plan_file(write_file(&[
        plugin("jwt", json!({"maximum_expiration": 60})),
        plugin("hmac-auth", json!({"validate_request_body": true})),
    ]));
    let text = plan.document.to_string();
    assert!(!text.contains("maximum_expiration"));
    assert!(!text.contains("validate_request_body"));
}

#[test]
fn one_request_passes_all_required_plugins() {
    let names = ["basic-auth", "hmac-auth", "jwt", "key-auth"];
    let plan = plan_file(write_file(&names.map(|name| plugin(name, json!({})))));
    assert_eq!(plan.requests[1].credentials.len(), names.len());
}

#[test]
fn alternative_plugins_get_their_own_requests() {
    let guards = ["jwt", "key-auth"].map(|name| plugin(name, json!({"anonymous": "guest"})));
    assert_eq!(
        list_logins(&plan_file(write_file(&guards))),
        [
            "GET",
            "POST",
            "GET jwt",
            "POST jwt",
            "GET key-auth",
            "POST key-auth"
        ]
    );
}

#[test]
fn routes_with_opposite_acls_get_different_consumers() {
    let routes = ["allow", "deny"].map(|list| {
        let acl = plugin("acl", json!({list: ["staff"]}));
        route(list, &[mine(json!({"mode": list})), acl])
    });
    let plan = plan_file(json!({"routes": routes, "plugins": [{"name": "key-auth"}]}));
    assert_eq!(column(&plan, "acls", "group"), ["kctl-rehearsal", "staff"]);
    assert_eq!(
        column(&plan, "acls", "consumer"),
        column(&plan, "consumers", "id")
    );
}

#[test]
fn a_consumer_with_a_configuration_gets_a_credential_unless_it_is_anonymous() {
    let plan_with = |config: Value| {
        plan_file(json!({
            "routes": [route("a", &[plugin("key-auth", config)])],
            "consumers": [{"username": "own", "plugins": [{"name": "mine"}]}],
        }))
    };
    let plan = plan_with(json!({}));
    assert_eq!(list_logins(&plan), ["GET key-auth", "POST key-auth"]);
    assert_eq!(column(&plan, "consumers", "username"), ["own"]);
    assert_eq!(plan.requests[0].consumer_id(), None);

    let plan = plan_with(json!({"anonymous": "own"}));
    assert_eq!(list_logins(&plan), ["GET", "POST"]);
}

#[test]
fn a_fork_gets_a_credential_only_if_the_gateway_has_its_table() {
    let mut file = json!({"routes": [route("a", &[mine(json!({"key_names": ["k"]}))])]});
    assert!(plan_file(file.clone()).document["keyauth_credentials"].is_null());

    file["consumers"] = json!([{"username": "u", "keyauth_credentials": [{"key": "real"}]}]);
    assert_eq!(
        list_logins(&plan_file(file)),
        ["GET", "POST", "GET mine", "POST mine"]
    );
}
