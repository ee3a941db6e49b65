//! `/api/v1/openapi.json`: the OpenAPI 3.1 document, made from the protobuf descriptors and the
//! access table, which says who may call each method and route.

mod comments;
mod reads;
mod schemas;

use std::sync::LazyLock;

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};

use self::comments::{comment, with_description};
use self::reads::{READS, ReadRoute};
use self::schemas::Schemas;
use super::rpc::REQUEST_ID;
use super::rpc::method::{self, BYTES, JSON, JSON_LINES, PACKAGE, POOL, RpcMethod, RpcOutput};
use crate::access::table::{self, AccessRule};

const INTRODUCTION: &str = "Each `POST` calls the gRPC method of that name; a follower forwards it \
    to the leader. A field that is left out of a request has its default value. Each `GET` reads \
    the view of the answering member. A cluster without encryption needs no token. Clients must \
    accept fields and words that they do not know.";

pub(super) async fn show() -> Response {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| document().to_string());
    ([(CONTENT_TYPE, JSON)], DOCUMENT.as_str()).into_response()
}

fn document() -> Value {
    let mut schemas = Schemas::default();
    let mut paths = Map::new();
    for method in method::all() {
        paths.insert(
            method.path(),
            json!({ "post": describe_method(&method, &mut schemas) }),
        );
    }
    for route in READS {
        paths.insert(
            route.path.into(),
            json!({ "get": describe_read(route, &mut schemas) }),
        );
    }

    let error = json!({
        "description": "The request failed. 503 means that no leader answered, or an agent, Kong \
            or member that the request needs; a change may have taken effect.",
        "content": { JSON: { "schema": schemas.fault() } },
    });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "kctl",
            "version": env!("CARGO_PKG_VERSION"),
            "description": INTRODUCTION,
        },
        "servers": [{ "url": "/" }],
        "tags": list_tags(),
        "paths": paths,
        "components": {
            "schemas": schemas.into_components(),
            "responses": { "Error": error },
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "From `kctl auth token create`.",
                },
            },
        },
    })
}

/// One tag for each gRPC service, and one for all `GET` routes.
fn list_tags() -> Vec<Value> {
    let services = POOL
        .services()
        .filter(|service| service.package_name() == PACKAGE);
    let tags = services.map(|service| {
        with_description(
            json!({ "name": service.name() }),
            comment(&service.parent_file(), service.path()),
        )
    });
    let reads = json!({
        "name": reads::TAG,
        "description": "Reads that every member answers, also without a leader.",
    });
    tags.chain([reads]).collect()
}

/// Describes the `POST` that calls a gRPC method.
fn describe_method(method: &RpcMethod, schemas: &mut Schemas) -> Value {
    let descriptor = &method.descriptor;
    let service = descriptor.parent_service();
    let description = comment(&descriptor.parent_file(), descriptor.path());
    let mut operation = build_operation(
        service.name(),
        descriptor.name(),
        &description,
        method.rule,
        describe_response(method, schemas),
    );

    let mut input = schemas.request(&descriptor.input());
    if descriptor.is_client_streaming() {
        input = json!({ "type": "array", "items": input });
    }
    operation["requestBody"] =
        json!({ "required": true, "content": { JSON: { "schema": input } } });

    // A method that takes a file also accepts it as the raw body, with other fields in the query.
    if let Some(file) = method.file_field() {
        operation["requestBody"]["description"] =
            format!("JSON, or only the content of `{}`.", file.name()).into();
        operation["requestBody"]["content"][BYTES] = binary_schema();
        let parameters = method.query_fields().into_iter().map(|field| {
            parameter(
                field.name(),
                "query",
                "string",
                comment(&field.parent_file(), field.path()),
            )
        });
        operation["parameters"] = parameters.collect();
    }
    operation
}

fn describe_response(method: &RpcMethod, schemas: &mut Schemas) -> Value {
    let output = method.descriptor.output();
    let mut response = match method.output() {
        RpcOutput::Json => json_response(output.name(), schemas.response(&output)),
        RpcOutput::Bytes(_) => json!({
            "description": "The content of the file.",
            "content": { BYTES: binary_schema() },
        }),
        RpcOutput::JsonLines => json!({
            "description": "One object a line. If the stream fails, the last line has `error` in \
                place of `result`.",
            "content": { JSON_LINES: { "schema": {
                "type": "object",
                "properties": { "result": schemas.response(&output), "error": schemas.fault() },
            } } },
        }),
    };
    if method.request_id_path().is_some() {
        response["headers"][REQUEST_ID] = json!({
            "description": "The `request_id` that the member chose, if the request had none.",
            "schema": { "type": "string", "format": "uuid" },
        });
    }
    response
}

/// Describes a `GET` route.
fn describe_read(route: &ReadRoute, schemas: &mut Schemas) -> Value {
    let rule = table::find(&format!("GET {}", route.path)).expect("every route has a row");
    let message = POOL.get_message_by_name(&format!("{PACKAGE}.{}", route.response));
    let schema = schemas.response(&message.expect("every route answers with a message"));
    let mut operation = build_operation(
        reads::TAG,
        route.name,
        route.description,
        rule,
        json_response(route.response, schema),
    );

    // For example, `/api/v1/nodes/{id}` has the parameter `id`.
    let in_path = route
        .path
        .split('/')
        .filter_map(|part| part.strip_circumfix('{', '}'));
    let in_path = in_path.map(|name| parameter(name, "path", "string", String::new()));
    let in_query = route.query.iter().map(|query| {
        parameter(
            query.name,
            "query",
            query.json_type,
            query.description.into(),
        )
    });
    operation["parameters"] = in_path.chain(in_query).collect();
    operation
}

/// An OpenAPI operation object, with the credentials that `rule` requires.
fn build_operation(
    tag: &str,
    name: &str,
    description: &str,
    rule: &AccessRule,
    response: Value,
) -> Value {
    let (access, security) = if rule.open {
        ("Needs no credentials.".to_owned(), json!([]))
    } else if let Some(role) = rule.role {
        (
            format!("Needs the role `{role}`."),
            json!([{ "token": [] }]),
        )
    } else {
        (
            "Needs the client certificate of a node.".to_owned(),
            json!([]),
        )
    };
    let error = json!({ "$ref": "#/components/responses/Error" });
    json!({
        "operationId": format!("{tag}_{name}"),
        "tags": [tag],
        "description": format!("{description}\n\n{access}").trim_start(),
        "security": security,
        "responses": { "200": response, "default": error },
    })
}

fn json_response(name: &str, schema: Value) -> Value {
    json!({ "description": name, "content": { JSON: { "schema": schema } } })
}

fn parameter(name: &str, location: &str, json_type: &str, description: String) -> Value {
    let parameter = json!({
        "name": name,
        "in": location,
        "required": location == "path",
        "schema": { "type": json_type },
    });
    with_description(parameter, description)
}

fn binary_schema() -> Value {
    json!({ "schema": { "type": "string", "format": "binary" } })
}
