//! The errors of the simulated Kong's Admin API, numbered and worded as in the real Kong.

use std::io;

use serde_json::{Value, json};

use super::lua_text;

/// An answer other than success: status and JSON body.
#[derive(Debug)]
pub struct ApiError {
    /// HTTP status.
    pub status: u16,
    /// Response body.
    pub body: Value,
}

impl From<io::Error> for ApiError {
    fn from(_: io::Error) -> Self {
        Self::unexpected()
    }
}

impl ApiError {
    /// 500, as for anything Kong did not foresee.
    pub fn unexpected() -> Self {
        Self::plain(500, "An unexpected error occurred")
    }

    /// An error that only has a message.
    pub fn plain(status: u16, message: &str) -> Self {
        Self {
            status,
            body: json!({"message": message}),
        }
    }

    /// 404 for an entity or a route.
    pub fn not_found() -> Self {
        Self::plain(404, "Not found")
    }

    /// 405 for a verb.
    pub fn method_not_allowed() -> Self {
        Self::plain(405, "Method not allowed")
    }

    /// An error of Kong's datastore layer. `code` and `name` are Kong's identifiers for its type.
    pub fn coded(status: u16, code: u8, name: &str, message: String) -> Self {
        Self {
            status,
            body: json!({"code": code, "name": name, "message": message}),
        }
    }

    /// 400 with the errors of a schema by field.
    pub fn schema_violation(fields: Value) -> Self {
        let message = summarize("schema violation", "schema violations", &fields);
        Self::coded(400, 2, "schema violation", message).with_fields(fields)
    }

    /// 400 for references by name that nothing matches.
    pub fn unresolved(fields: Value) -> Self {
        let message = summarize("foreign key unresolved", "foreign keys unresolved", &fields);
        Self::coded(400, 13, "foreign keys unresolved", message).with_fields(fields)
    }

    /// 400 for a reference to a missing entity, or the deletion of a referenced one.
    pub fn foreign_key_violation(message: String) -> Self {
        Self::coded(400, 4, "foreign key violation", message)
    }

    /// 409 for `fields` whose values another entity has already.
    pub fn unique_violation(fields: Value) -> Self {
        let message = format!(
            "UNIQUE violation detected on '{}'",
            lua_text::one_line(&fields)
        );
        Self::coded(409, 5, "unique constraint violation", message).with_fields(fields)
    }

    /// 400 for the `offset` of a list request.
    pub fn invalid_offset(message: String) -> Self {
        Self::coded(400, 7, "invalid offset", message)
    }

    /// 400 for the `size` of a list request.
    pub fn invalid_size(message: &str) -> Self {
        Self::coded(400, 9, "invalid size", message.to_owned())
    }

    /// Adds the fields that caused the error.
    pub fn with_fields(mut self, fields: Value) -> Self {
        self.body["fields"] = fields;
        self
    }

    /// 405 for a write to a node without a database. `name_field`, such as `username`, is given if
    /// the request's path has the entity's name instead of its id.
    pub fn no_database(verb: &str, kind: &str, name_field: Option<&str>) -> Self {
        let by = name_field.map_or_else(String::new, |field| format!(" by '{field}'"));
        let message = format!("cannot {verb} '{kind}' entities{by} when not using a database");
        Self::coded(405, 12, "operation unsupported", message)
    }

    /// 404 for a change of an entity that does not exist. `key` is its id, or else the value of its
    /// `name_field`.
    pub fn missing(name_field: Option<&str>, key: &str) -> Self {
        let fields = json!({name_field.unwrap_or("id"): key});
        let what = name_field.map_or("primary key ", |_| "");
        let message = format!(
            "could not find the entity with {what}'{}'",
            lua_text::one_line(&fields)
        );
        Self::coded(404, 6, "not found", message).with_fields(fields)
    }

    /// 400 for a filter by tags.
    pub fn invalid_tags(why: &str) -> Self {
        let mut error = Self::coded(
            400,
            11,
            "invalid options",
            format!("invalid option (tags: {why})"),
        );
        error.body["options"] = json!({"tags": why});
        error
    }

    /// 400 for an id that is taken. `field` is the one by which the request names the entity.
    pub fn duplicate_key(field: &str, key: &str) -> Self {
        let fields = json!({field: key});
        let message = format!(
            "primary key violation on key '{}'",
            lua_text::one_line(&fields)
        );
        Self::coded(400, 3, "primary key violation", message).with_fields(fields)
    }

    /// 400 for a declarative configuration.
    pub fn invalid_declarative(message: String, fields: Value) -> Self {
        Self::coded(400, 14, "invalid declarative configuration", message).with_fields(fields)
    }
}

/// Joins the errors of all fields into one message, such as
/// `schema violation (config.limit: value should be …)`. Errors below the second level are printed
/// as Lua tables.
fn summarize(singular: &str, plural: &str, fields: &Value) -> String {
    let mut parts: Vec<String> = Vec::new();
    // `@entity` has the errors that belong to no single field.
    for error in fields["@entity"].as_array().into_iter().flatten() {
        parts.push(error_text(error));
    }
    for (name, error) in sorted_entries(fields) {
        if name == "@entity" {
            continue;
        }
        if error.is_object() || error.is_array() {
            for (subfield, error) in sorted_entries(error) {
                parts.push(format!("{name}.{subfield}: {}", error_text(error)));
            }
        } else {
            parts.push(format!("{name}: {}", error_text(error)));
        }
    }
    let head = if parts.len() == 1 {
        singular.to_owned()
    } else {
        format!("{} {plural}", parts.len())
    };
    format!("{head} ({})", parts.join("; "))
}

fn error_text(error: &Value) -> String {
    error
        .as_str()
        .map_or_else(|| lua_text::multi_line(error), str::to_owned)
}

/// The errors of an object by sorted key, or those of a list by position, counted from 1. In a
/// list, `null` stands for a valid item.
fn sorted_entries(errors: &Value) -> Vec<(String, &Value)> {
    match errors {
        Value::Object(fields) => {
            let mut entries: Vec<_> = fields
                .iter()
                .map(|(name, error)| (name.clone(), error))
                .collect();
            entries.sort_by(|(left, _), (right, _)| left.cmp(right));
            entries
        }
        Value::Array(items) => {
            let numbered = items
                .iter()
                .enumerate()
                .filter(|(_, error)| !error.is_null());
            numbered
                .map(|(index, error)| ((index + 1).to_string(), error))
                .collect()
        }
        _ => Vec::new(),
    }
}
