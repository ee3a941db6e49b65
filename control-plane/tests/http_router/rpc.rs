//! The OpenAPI document, and the REST requests that a member rejects before it calls a gRPC method.

use kctl_control_plane::access::table::TABLE;
use serde_json::{Value, json};

use crate::fixture::{Server, client, view};

#[tokio::test]
async fn the_openapi_document_lists_exactly_the_methods_and_get_routes() {
    let server = Server::start(view()).await;
    let document = server.json("/api/v1/openapi.json").await;
    assert_eq!(document["openapi"], "3.1.0");

    let methods = kctl_protocol::proto::METHODS
        .iter()
        .filter_map(|method| method.strip_prefix("kctl.v1."));
    for method in methods.clone() {
        let operation = &document["paths"][format!("/api/v1/{method}")]["post"];
        assert_eq!(operation["operationId"], method.replace('/', "_"));
        // A description is the method's comment, a blank line, and the role that it needs.
        assert!(
            operation["description"].as_str().unwrap().contains("\n\n"),
            "{method} has no comment"
        );
    }

    let reads = TABLE
        .iter()
        .filter_map(|row| row.endpoint.strip_prefix("GET "));
    let reads =
        reads.filter(|path| path.starts_with("/api/v1/") && !path.ends_with("openapi.json"));
    for path in reads.clone() {
        assert!(document["paths"][path]["get"].is_object(), "{path}");
    }
    assert_eq!(
        document["paths"].as_object().unwrap().len(),
        methods.count() + reads.count()
    );

    // Every reference resolves.
    for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
        let pointer = reference.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

#[tokio::test]
async fn the_document_has_the_comments_the_roles_and_the_fields_of_answers() {
    let server = Server::start(view()).await;
    let document = server.json("/api/v1/openapi.json").await;
    let pin = document["paths"]["/api/v1/PluginService/Pin"]["post"]["description"]
        .as_str()
        .unwrap();
    assert!(pin.starts_with("Pins a plugin"), "{pin}");
    assert!(pin.ends_with("Needs the role `operator`."), "{pin}");
    let schemas = &document["components"]["schemas"];
    assert_eq!(
        schemas["PinRequest"]["properties"]["unpin"]["description"],
        "Remove the pin instead."
    );

    // The required fields of a schema are exactly those of a real response.
    let status = server.json("/api/v1/status").await;
    for (name, response) in [
        ("NodeView", &status["nodes"][0]),
        ("OperationView", &status["operations"][0]),
    ] {
        let mut fields: Vec<&String> = response.as_object().unwrap().keys().collect();
        let mut required: Vec<String> =
            serde_json::from_value(schemas[name]["required"].clone()).unwrap();
        fields.sort();
        required.sort();
        assert_eq!(json!(required), json!(fields), "{name}");
    }
}

#[tokio::test]
async fn bad_requests_get_a_fault_and_reach_no_service() {
    let server = Server::start(view()).await;
    let client = client();
    let post = |path: &str, content_type: &str, body: &'static str| {
        client
            .post(format!("{}/api/v1/{path}", server.url))
            .header("content-type", content_type)
            .body(body)
    };
    let json = |path, body| post(path, "application/json", body);
    let pin = "PluginService/Pin";
    let import = "ArtifactService/Import";
    let invalid = "INVALID_REQUEST";

    for (request, status, code) in [
        // This member has no services, so a request that passes gets this answer.
        (
            post(pin, "application/json; charset=utf-8", r#"{"name":"x"}"#),
            501,
            "INTERNAL",
        ),
        (post(import, "text/plain", "x"), 501, "INTERNAL"),
        // Requests from browsers, or for another host.
        (
            post(import, "text/plain", "x").header("origin", "https://site.example"),
            403,
            "NOT_ALLOWED",
        ),
        (json(pin, "{}").header("origin", "null"), 403, "NOT_ALLOWED"),
        (
            json(pin, "{}").header("host", "site.example"),
            403,
            "HOST_NOT_ALLOWED",
        ),
        // Unsupported media types.
        (post(pin, "text/plain", "{}"), 415, invalid),
        (
            post(pin, "application/x-www-form-urlencoded", ""),
            415,
            invalid,
        ),
        (
            post(import, "multipart/form-data; boundary=x", "x"),
            415,
            invalid,
        ),
        // Invalid bodies and queries.
        (json(pin, r#"{"dryrun":true}"#), 400, invalid),
        (json(pin, r#"{"name":1}"#), 400, invalid),
        (json(pin, "{} {}"), 400, invalid),
        (json("PluginService/Pin?dry_run=true", "{}"), 400, invalid),
        (json("ArtifactService/Upload", "{}"), 400, invalid),
        // Unknown or internal methods, and invalid `GET`s.
        (json("PluginService/Nope", "{}"), 404, "NOT_FOUND"),
        (json("AgentService/Session", "{}"), 404, "NOT_FOUND"),
        (
            client.get(format!("{}/api/v1/{pin}", server.url)),
            405,
            "METHOD_NOT_ALLOWED",
        ),
        (
            client.get(format!("{}/api/v1/audit?since_ms=x", server.url)),
            400,
            invalid,
        ),
    ] {
        let case = format!("{request:?}");
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), status, "{case}");
        assert_eq!(
            response.json::<Value>().await.unwrap()["code"],
            code,
            "{case}"
        );
    }
}

#[tokio::test]
async fn a_generated_request_id_is_returned_even_with_an_error() {
    let server = Server::start(view()).await;
    for (body, is_generated) in [(json!({}), true), (json!({ "request_id": "mine" }), false)] {
        let url = format!("{}/api/v1/PluginService/Install", server.url);
        let response = client().post(url).json(&body).send().await.unwrap();
        assert_eq!(
            response.headers().contains_key("kctl-request-id"),
            is_generated
        );
    }
}
