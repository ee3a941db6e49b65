mod bundled;
mod credentials;
mod routes;

use kctl_router::entities::EntityKind;

use super::*;

/// The service `shop` has the routes `a` and `b`; `c` has no service. Ids serve as names.
fn build_gateway(plugins: &[Value]) -> EntityStore {
    let mut store = EntityStore::default();
    store.insert(EntityKind::Services, json!({"id": "shop"}));
    store.insert(
        EntityKind::Consumers,
        json!({"id": "ann", "username": "guest"}),
    );
    for id in ["a", "b"] {
        store.insert(
            EntityKind::Routes,
            attach(write_route(id), "service", "shop"),
        );
    }
    store.insert(EntityKind::Routes, write_route("c"));
    for plugin in plugins {
        store.insert(EntityKind::Plugins, plugin.clone());
    }
    store
}

fn write_route(id: &str) -> Value {
    json!({"id": id, "paths": [format!("/{id}/")]})
}

fn global(plugin: &str, config: Value) -> Value {
    json!({"id": plugin, "name": plugin, "config": config})
}

/// Its id is `PLUGIN@ROUTE`.
fn on_route(route: &str, plugin: &str, config: Value) -> Value {
    let row = json!({"id": format!("{plugin}@{route}"), "name": plugin, "config": config});
    attach(row, "route", route)
}

fn attach(mut row: Value, kind: &str, id: &str) -> Value {
    row[kind] = json!({"id": id});
    row
}

fn plan_on(source: &impl EntitySource, change: &GatewayChange) -> RehearsalPlan {
    plan_change(source, change).now_or_never().unwrap().unwrap()
}

fn write_rows(rows: &[Value]) -> GatewayChange {
    GatewayChange {
        written: rows.to_vec(),
        ..GatewayChange::default()
    }
}

fn plan_writing(existing: &[Value], written: &[Value]) -> RehearsalPlan {
    plan_on(&build_gateway(existing), &write_rows(written))
}

fn plan_edit(plugin: &str, former: Value, new: Value) -> RehearsalPlan {
    plan_writing(
        &[on_route("a", plugin, former)],
        &[on_route("a", plugin, new)],
    )
}

fn plan_deletion(existing: &[Value], id: &str) -> RehearsalPlan {
    let change = GatewayChange {
        deleted: [id.to_owned()].into(),
        ..GatewayChange::default()
    };
    plan_on(&build_gateway(existing), &change)
}

fn list_plugin_ids(document: &Value) -> Vec<&str> {
    let rows = document["plugins"].as_array().into_iter().flatten();
    rows.filter_map(|row| row["id"].as_str()).collect()
}

fn read_first_config(document: &Value) -> &Value {
    &document["plugins"][0]["config"]
}
