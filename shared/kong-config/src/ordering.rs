//! Reads Kong Enterprise's field `ordering`, in which a configuration names other plugins:
//! `{"before": {"access": ["key-auth"]}}`. Kong does not notice when such a plugin is removed.

use serde_json::Value;

/// A configuration whose `ordering` names another plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependent {
    /// Its own plugin.
    pub plugin: String,
    /// Tells people where to find it.
    pub description: String,
}

/// The plugins that an `ordering` names, in any direction and phase.
pub fn list_plugins(ordering: &Value) -> Vec<&str> {
    match ordering {
        Value::String(plugin) => vec![plugin.as_str()],
        Value::Array(items) => items.iter().flat_map(list_plugins).collect(),
        Value::Object(fields) => fields.values().flat_map(list_plugins).collect(),
        _ => Vec::new(),
    }
}

/// Whether `entity` belongs to another plugin, and is ordered before or after `plugin`.
pub fn depends_on(entity: &Value, plugin: &str) -> bool {
    entity["name"] != plugin && list_plugins(&entity["ordering"]).contains(&plugin)
}
