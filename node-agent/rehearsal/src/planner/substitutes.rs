//! Replaces the values of Kong's own plugins with which a rehearsal cannot run.

use serde_json::{Value, json};

use super::bundled;
use super::catalog::RehearsedConfig;

const PERIODS: [&str; 6] = ["second", "minute", "hour", "day", "month", "year"];
/// Far more requests than a rehearsal sends.
const LIFTED_LIMIT: u64 = 1_000_000_000;
/// Without it, each Kong would generate its own.
const INVENTED_SECRET: &str = "kctl-invented-secret";

pub fn substitute(plugin: &str, plugin_row: &mut Value) {
    if bundled::is_local_limiter(plugin) {
        count_locally(open_fields(plugin_row));
    } else if let Some(field) = find_generated_field(plugin) {
        fill_field(plugin_row, field, json!(INVENTED_SECRET));
    }
}

/// Copies the secret that Kong generated for `former`, unless the written row has its own.
pub fn keep_generated_secret(former: &RehearsedConfig, written_row: &mut Value) {
    if let Some(field) = find_generated_field(&former.plugin)
        && let Some(secret) = former.parse_fields().get(field)
    {
        fill_field(written_row, field, secret.clone());
    }
}

/// The row's `config`, which a declarative file may leave out.
pub fn open_fields(plugin_row: &mut Value) -> &mut Value {
    let fields = &mut plugin_row["config"];
    if !fields.is_object() {
        *fields = json!({});
    }
    fields
}

fn find_generated_field(plugin: &str) -> Option<&'static str> {
    match plugin {
        "oauth2" => Some("provision_key"),
        "session" => Some("secret"),
        _ => None,
    }
}

fn fill_field(plugin_row: &mut Value, field: &str, value: Value) {
    let fields = open_fields(plugin_row);
    if fields[field].is_null() {
        fields[field] = value;
    }
}

/// A Kong without a database rejects the policy `cluster`, and `sync_rate` without Redis.
fn count_locally(fields: &mut Value) {
    if let Some(fields) = fields.as_object_mut() {
        fields.retain(|name, _| !name.starts_with("redis") && name != "sync_rate");
    }
    fields["policy"] = json!("local");
    lift_limits(fields);
    if let Some(Value::Object(named_limits)) = fields.get_mut("limits") {
        named_limits.values_mut().for_each(lift_limits);
    }
}

/// Keeps the periods, because the names of headers depend on them.
fn lift_limits(limits: &mut Value) {
    for period in PERIODS {
        if limits[period].is_number() {
            limits[period] = json!(LIFTED_LIMIT);
        }
    }
}
