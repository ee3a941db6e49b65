//! Makes up the gateway for `kctl plugin try`, which has one route for every path, and its
//! requests. These are the user's *probes* from `--probe`, or else one GET and one POST. Pure.

use kctl_lint::Schema;
use kctl_rehearsal::plan::{Coverage, Origin, Plan, Request, Route, Sample};
use kctl_rehearsal::stubs::StubAnswers;
use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use serde_json::{Value, json};

use crate::commands::config::edit::remove_field;

/// The name of the service and of the route.
const NAME: &str = "try";
// Fixed ids make the entities equal for both releases of `--against`.
const SERVICE_ID: &str = "00000000-0000-4000-8000-000000000001";
const ROUTE_ID: &str = "00000000-0000-4000-8000-000000000002";
const PLUGIN_ID: &str = "00000000-0000-4000-8000-000000000003";
const POST_BODY: &str = r#"{"hello":"world"}"#;

/// Plans the requests. The plan lacks the *document*, Kong's declarative configuration, because
/// each release gets its own from [`build_document`].
pub fn build(plugin: &PluginName, probes: &[Probe]) -> Plan {
    let requests = if probes.is_empty() {
        default_requests(plugin)
    } else {
        let request = |probe: &Probe| build_request(plugin, Origin::Probe, probe.clone());
        probes.iter().map(request).collect()
    };
    let route = Route {
        label: NAME.into(),
        plugins: [plugin.to_string()].into(),
        ..Route::default()
    };
    let coverage = Coverage {
        configurations: 1,
        ..Coverage::default()
    };
    Plan {
        routes: [(ROUTE_ID.into(), route)].into(),
        requests,
        secrets: Vec::new(),
        coverage: [(plugin.clone(), coverage)].into(),
        ..Plan::default()
    }
}

fn default_requests(plugin: &PluginName) -> Vec<Request> {
    let sample = Sample {
        route_id: ROUTE_ID.into(),
        consumer_id: None,
        configurations: 1,
    };
    let head = Probe {
        method: "GET".into(),
        path: "/".into(),
        headers: Vec::new(),
        status: None,
    };
    let get = build_request(plugin, Origin::Generated(sample), head);

    let mut post = get.clone();
    post.head.method = "POST".into();
    post.head.headers = vec![("content-type".into(), "application/json".into())];
    post.body = POST_BODY.into();
    vec![get, post]
}

fn build_request(plugin: &PluginName, origin: Origin, head: Probe) -> Request {
    Request {
        plugin: plugin.clone(),
        origin,
        head,
        body: String::new(),
        is_https: false,
        credentials: Vec::new(),
        stubs: StubAnswers::default(),
        variant: None,
    }
}

/// Kong runs `rewrite` only for a global configuration. So the plugin gets a route or a service
/// only if its schema requires one.
pub fn build_document(plugin: &PluginName, config: &Value, schema: Option<&Schema>) -> Value {
    let mut entity = json!({"id": PLUGIN_ID, "name": plugin, "config": config});
    for (scope, id) in [("route", ROUTE_ID), ("service", SERVICE_ID)] {
        if schema.is_some_and(|schema| is_required(schema, scope)) {
            entity[scope] = id.into();
        }
    }
    json!({
        "_format_version": "3.0",
        // Kong resolves the hosts of services at its start, so this one is an address. Nothing
        // connects to it: kctl's fake upstream gets every request.
        "services": [{"id": SERVICE_ID, "name": NAME, "host": "127.0.0.1", "port": 80}],
        "routes": [{
            "id": ROUTE_ID,
            "name": NAME,
            "service": SERVICE_ID,
            "paths": ["/"],
            "strip_path": false,
        }],
        "plugins": [entity],
    })
}

/// A schema demands a field with `required = true`, or with `ne = null` ("not equal").
fn is_required(schema: &Schema, field: &str) -> bool {
    schema.fields.get(field).is_some_and(|attributes| {
        attributes.get("required") == Some(&Value::Bool(true))
            || attributes.get("ne") == Some(&Value::Null)
    })
}

/// Reads `config.minute=5`, the notation of Kong's Admin API, as `minute=5`, unless the plugin may
/// have a field named `config`.
pub fn unwrap_config(config: &Value, schema: Option<&Schema>) -> Value {
    // A schema lists the plugin's field `x` under the path `config.x`.
    let has_no_field_named_config =
        schema.is_some_and(|schema| !schema.fields.contains_key("config.config"));
    let has_one_field = config.as_object().is_some_and(|fields| fields.len() == 1);
    let inner = &config["config"];
    if has_no_field_named_config && has_one_field && inner.is_object() {
        inner.clone()
    } else {
        config.clone()
    }
}

/// Fits `config` to the release with the schema `own`, when `--against` compares it with another
/// release. Removes the fields that only the `other` schema has, and returns their paths. A field
/// that both lack stays, so that Kong reports a misspelt name.
pub fn remove_foreign_fields(config: &mut Value, own: &Schema, other: &Schema) -> Vec<String> {
    let foreign_paths = other
        .fields
        .keys()
        .filter(|path| !may_have_field(own, path));

    let mut removed = Vec::new();
    for field in foreign_paths.filter_map(|path| path.strip_prefix("config.")) {
        let before = config.clone();
        remove_field(config, field);
        if *config != before {
            removed.push(field.to_owned());
        }
    }
    removed
}

/// The schema comes from the linter, which only simulates some of Kong's modules. The parts that
/// depend on those may have any field.
fn may_have_field(schema: &Schema, path: &str) -> bool {
    let mut unknown_parts = schema
        .simulated
        .iter()
        .map(|part| part.trim_end_matches('*'));
    schema.fields.contains_key(path) || unknown_parts.any(|part| path.starts_with(part))
}
