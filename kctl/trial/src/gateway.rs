//! Writes the gateway of `kctl plugin try` as a declarative configuration: the user's decK files,
//! if any, and the route and configurations that they lack. Pure.

use kctl_kong_config::declarative::DeclaredEntities;
use serde_json::{Value, json};

use crate::fields;
use crate::staged::StagedPlugin;

/// The name of kctl's own service and route.
pub const NAME: &str = "try";
// Fixed ids make the entities equal in every run.
const SERVICE_ID: &str = "00000000-0000-4000-8000-000000000001";
pub const ROUTE_ID: &str = "00000000-0000-4000-8000-000000000002";
/// The ids of the plugins' entities continue after those two.
const FIRST_PLUGIN_NUMBER: usize = 3;
/// Those of Kong and Kong Enterprise.
const PROTOCOLS: [&str; 10] = [
    "http",
    "https",
    "grpc",
    "grpcs",
    "tcp",
    "tls",
    "tls_passthrough",
    "udp",
    "ws",
    "wss",
];

/// `config` has the values of `FIELD=VALUE`. They replace the files' values.
pub fn build(files: Option<&Value>, plugins: &[StagedPlugin<'_>], config: &Value) -> Value {
    let mut gateway = files
        .cloned()
        .unwrap_or_else(|| json!({"_format_version": "3.0"}));
    let has_routes = DeclaredEntities::new(&gateway)
        .iter()
        .any(|entity| entity.kind == "routes");
    if !has_routes {
        add_route(&mut gateway);
    }

    let configs = fields::distribute(config, plugins);
    for (position, (plugin, values)) in plugins.iter().zip(&configs).enumerate() {
        let name = plugin.name().as_str();
        // A further plugin may be named only because the first one uses its modules. If it has
        // required fields and got no values, Kong loads it without a configuration.
        let is_only_loaded = position > 0 && lacks_values(plugin, values);
        if !configures(&gateway, name) && !is_only_loaded {
            append(&mut gateway, "plugins", build_entity(plugin, position));
        }
        for config in list_configs_mut(&mut gateway, name) {
            fields::merge(config, values);
        }
    }
    gateway
}

fn lacks_values(plugin: &StagedPlugin<'_>, values: &Value) -> bool {
    *values == json!({}) && plugin.schema.as_ref().is_some_and(fields::needs_values)
}

/// Adds one route for every path.
fn add_route(gateway: &mut Value) {
    // Kong resolves the hosts of services at its start, so this one is an address. Nothing connects
    // to it: kctl's fake upstream gets every request.
    let service = json!({"id": SERVICE_ID, "name": NAME, "host": "127.0.0.1", "port": 80});
    let route = json!({
        "id": ROUTE_ID,
        "name": NAME,
        "service": SERVICE_ID,
        "paths": ["/"],
        "strip_path": false,
    });
    append(gateway, "services", service);
    append(gateway, "routes", route);
}

/// Kong runs `rewrite` only for a global configuration. So the plugin gets a route or a service
/// only if its schema requires one.
fn build_entity(plugin: &StagedPlugin<'_>, position: usize) -> Value {
    let id = format!(
        "00000000-0000-4000-8000-{:012}",
        FIRST_PLUGIN_NUMBER + position
    );
    let mut entity = json!({"id": id, "name": plugin.name()});
    for (scope, id) in [("route", ROUTE_ID), ("service", SERVICE_ID)] {
        if plugin
            .schema
            .as_ref()
            .is_some_and(|schema| fields::is_required(schema, scope))
        {
            entity[scope] = id.into();
        }
    }
    entity
}

/// From Kong Enterprise 3.14 on, a route without `protocols` takes only HTTPS.
pub fn fill_in_protocols(gateway: &mut Value) {
    for route in list_mut(gateway, "routes") {
        if route["protocols"].is_null() {
            route["protocols"] = json!(["http", "https"]);
        }
    }
}

/// Describes each field that should name a protocol and does not, such as `url: ${URL}`. The
/// planner of requests skips such an entity as not HTTP, so Kong never gets to reject it.
pub fn list_unknown_protocols(gateway: &Value) -> Vec<String> {
    let mut mistakes = Vec::new();
    for entity in DeclaredEntities::new(gateway).iter() {
        let fields: &[&str] = match entity.kind {
            "services" => &["url", "protocol"],
            "routes" | "plugins" => &["protocols"],
            _ => &[],
        };
        for field in fields {
            if entity.fields.get(*field).is_some_and(has_unknown_protocol) {
                let kind = entity.kind.trim_end_matches('s');
                let name = entity.name().unwrap_or("without a name");
                // The value is left out, because a URL may have a password.
                mistakes.push(format!(
                    "{kind} {name}: `{field}` has no protocol that Kong knows"
                ));
            }
        }
    }
    mistakes
}

fn has_unknown_protocol(value: &Value) -> bool {
    match value {
        Value::Array(protocols) => protocols.iter().any(has_unknown_protocol),
        Value::String(text) => !PROTOCOLS.contains(&text.split("://").next().unwrap_or_default()),
        _ => false,
    }
}

pub fn configures(gateway: &Value, plugin: &str) -> bool {
    list(gateway, "plugins")
        .iter()
        .any(|entity| entity["name"] == plugin)
}

/// The `config` of each entity of `plugin`.
pub fn list_configs_mut<'a>(gateway: &'a mut Value, plugin: &str) -> Vec<&'a mut Value> {
    list_mut(gateway, "plugins")
        .iter_mut()
        .filter(|entity| entity["name"] == plugin)
        .filter_map(Value::as_object_mut)
        .map(|entity| entity.entry("config").or_insert_with(|| json!({})))
        .collect()
}

/// Kong rejects even an empty `config` for a plugin whose schema has none.
pub fn drop_undeclared_configs(gateway: &mut Value, plugins: &[StagedPlugin<'_>]) {
    for plugin in plugins.iter().filter(|plugin| fields::lacks_config(plugin)) {
        for entity in list_mut(gateway, "plugins") {
            if entity["name"] == plugin.name().as_str()
                && entity["config"] == json!({})
                && let Value::Object(fields) = entity
            {
                fields.shift_remove("config");
            }
        }
    }
}

/// The entities of this kind at the top.
pub fn list<'a>(gateway: &'a Value, kind: &str) -> &'a [Value] {
    gateway[kind].as_array().map_or(&[], Vec::as_slice)
}

fn list_mut<'a>(gateway: &'a mut Value, kind: &str) -> &'a mut [Value] {
    gateway
        .get_mut(kind)
        .and_then(Value::as_array_mut)
        .map(Vec::as_mut_slice)
        .unwrap_or_default()
}

pub fn append(gateway: &mut Value, kind: &str, entity: Value) {
    match &mut gateway[kind] {
        Value::Array(entities) => entities.push(entity),
        absent => *absent = json!([entity]),
    }
}
