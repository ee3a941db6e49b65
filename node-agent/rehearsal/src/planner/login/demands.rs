//! An invented credential must stay valid at any time, and with any method, path and body. So the
//! rehearsal's copy of a configuration drops the demands that depend on these.

use kctl_router::entities::row;
use serde_json::{Value, json};

use super::auth_plugin::Mechanism;
use super::present::LIFETIME;
use crate::planner::substitutes::open_fields;

pub fn relax(mechanism: Mechanism, plugin_row: &mut Value) {
    let fields = open_fields(plugin_row);
    for (field, _) in list_demands(mechanism.bundled_plugin()) {
        row::remove_fields(fields, &[field]);
    }
    // Kong's defaults for the other fields demand nothing.
    match mechanism {
        Mechanism::Oauth2 => fields["global_credentials"] = json!(true),
        Mechanism::Hmac => fields["clock_skew"] = json!(LIFETIME),
        Mechanism::Key | Mechanism::Basic | Mechanism::Jwt => {}
    }
}

/// The fields that differ between two `config`s, but no longer after [`relax`].
pub fn list_hidden_changes(plugin: &str, former: &Value, new: &Value) -> Vec<&'static str> {
    let mut hidden = Vec::new();
    for (field, default) in list_demands(plugin) {
        let [before, after] = [former, new].map(|fields| match &fields[field] {
            // Kong may write an empty list as `{}`.
            Value::Null | Value::Object(_) => &default,
            value => value,
        });
        if before != after {
            hidden.push(field);
        }
    }
    hidden
}

/// Each field with Kong's default.
fn list_demands(plugin: &str) -> Vec<(&'static str, Value)> {
    match plugin {
        "oauth2" => vec![("global_credentials", json!(false))],
        "jwt" => vec![("maximum_expiration", json!(0))],
        "hmac-auth" => vec![
            (
                "algorithms",
                json!(["hmac-sha1", "hmac-sha256", "hmac-sha384", "hmac-sha512"]),
            ),
            ("clock_skew", json!(300)),
            ("enforce_headers", json!([])),
            ("validate_request_body", json!(false)),
        ],
        _ => Vec::new(),
    }
}
