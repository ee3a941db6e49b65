//! Adapts the configurations of Kong's bundled plugins to a rehearsal. Rate limiters count in
//! memory and never reach their limit, and secrets that Kong would generate get a fixed value.

use serde_json::{Value, json};

use super::bundled;
use super::catalog::RehearsedConfig;

const PERIODS: [&str; 6] = ["second", "minute", "hour", "day", "month", "year"];
/// Far more requests than a rehearsal sends.
const LIFTED_LIMIT: u64 = 1_000_000_000;
/// Fills a missing secret. Otherwise each temporary Kong would generate a different one.
const INVENTED_SECRET: &str = "kctl-invented-secret";

pub fn substitute(plugin: &str, plugin_row: &mut Value) {
    if bundled::is_local_limiter(plugin) {
        count_locally(open_fields(plugin_row));
    } else if let Some(field) = find_generated_field(plugin) {
        fill_field(plugin_row, field, json!(INVENTED_SECRET));
    }
}

/// For a change that overwrites `former` with `written_row`: copies the secret that Kong generated
/// for `former`, unless the row sets one.
pub fn keep_generated_secret(former: &RehearsedConfig, written_row: &mut Value) {
    if let Some(field) = find_generated_field(&former.plugin)
        && let Some(secret) = former.parse_fields().get(field)
    {
        fill_field(written_row, field, secret.clone());
    }
}

/// Returns the row's `config` for editing. Creates it if a declarative file has left it out.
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

/// Makes a rate limiter count in memory, and lifts its limits. A temporary Kong has no database, so
/// it would reject the policy `cluster`. It would also reject `sync_rate` without Redis.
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

/// Raises each limit instead of removing it, because its period is in the name of a header.
fn lift_limits(limits: &mut Value) {
    for period in PERIODS {
        if limits[period].is_number() {
            limits[period] = json!(LIFTED_LIMIT);
        }
    }
}
