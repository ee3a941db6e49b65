//! Relaxes the configuration of an authentication plugin, so that it accepts the credentials that
//! kctl invents for a rehearsal. Only the rehearsal's copy of the configuration changes.
//!
//! Such a credential must work at any time, and with any method, path and body. Fields such as
//! `clock_skew` or `validate_request_body` would make Kong reject it.

use kctl_router::entities::row;
use serde_json::{Value, json};

use super::auth_plugin::Mechanism;
use super::present::LIFETIME;
use crate::planner::substitutes::open_fields;

pub fn relax(mechanism: Mechanism, plugin_row: &mut Value) {
    let fields = open_fields(plugin_row);
    for (field, _) in list_restricting_fields(mechanism.bundled_plugin()) {
        row::remove_fields(fields, &[field]);
    }
    // The removed fields fall back to Kong's defaults. Only these two defaults are too strict.
    match mechanism {
        Mechanism::Oauth2 => fields["global_credentials"] = json!(true),
        Mechanism::Hmac => fields["clock_skew"] = json!(LIFETIME),
        Mechanism::Key | Mechanism::Basic | Mechanism::Jwt => {}
    }
}

/// The fields that differ between two `config`s, but that a rehearsal cannot test because [`relax`]
/// resets them.
pub fn list_hidden_changes(plugin: &str, former: &Value, new: &Value) -> Vec<&'static str> {
    let mut hidden = Vec::new();
    for (field, default) in list_restricting_fields(plugin) {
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

/// The plugin's fields that can make it reject an invented credential, each with Kong's default.
fn list_restricting_fields(plugin: &str) -> Vec<(&'static str, Value)> {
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
