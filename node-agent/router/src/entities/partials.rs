//! Kong Enterprise's partials: blocks of a plugin's `config` that are stored apart, and that the
//! plugin links to. A temporary Kong has none, so it gets their values in place of the links.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{EntityKind, EntitySource, Query, read_all, row};

#[derive(Debug, Default)]
pub struct Partials {
    /// The `config` of each partial, by its id and by its name.
    values: BTreeMap<String, Value>,
    /// The links that are stored outside their plugins, by the plugin's id.
    links: BTreeMap<String, Vec<Value>>,
}

impl Partials {
    /// Adds the partials of a workspace. The agent's token may lack the right to read them. That is
    /// no error: their links then stay, and callers report them.
    pub async fn read(&mut self, source: &dyn EntitySource) {
        let partials = read_all(source, Query::All(EntityKind::Partials))
            .await
            .unwrap_or_default();
        if partials.is_empty() {
            return;
        }
        for partial in &partials {
            for key in ["id", "name"]
                .iter()
                .filter_map(|field| partial[*field].as_str())
            {
                self.values
                    .insert(key.to_owned(), partial["config"].clone());
            }
        }
        let links = read_all(source, Query::All(EntityKind::PartialLinks)).await;
        for link in links.unwrap_or_default() {
            let plugin_id = read_reference(&link["plugin"]).to_ascii_lowercase();
            let link = json!({"id": read_reference(&link["partial"]), "path": link["path"]});
            self.links.entry(plugin_id).or_default().push(link);
        }
    }

    /// Replaces the links of a plugin's row by their values. Only the links to an unknown partial or
    /// place stay in its field `partials`.
    pub fn merge_into(&self, plugin: &mut Value) {
        let mut links = row::list_rows(plugin, "partials").to_vec();
        if let Some(stored_apart) = self.links.get(row::id(plugin)) {
            links.extend_from_slice(stored_apart);
        }
        if links.is_empty() {
            return;
        }
        links.retain(|link| !self.try_merge_link(link, plugin));
        if links.is_empty() {
            row::remove_fields(plugin, &["partials"]);
        } else {
            plugin["partials"] = links.into();
        }
    }

    /// Copies the linked partial to the link's `path` in `plugin`. Returns whether it could.
    fn try_merge_link(&self, link: &Value, plugin: &mut Value) -> bool {
        let Some(values) = self.values.get(read_reference(link)) else {
            return false;
        };
        let path = link["path"].as_str().unwrap_or_default();
        // Kong's manual does not say how a partial fills the items of a list.
        if !path.starts_with("config.") || path.contains('[') {
            return false;
        }
        let mut block = plugin;
        for name in path.split('.') {
            block = &mut block[name];
            if !block.is_object() && !block.is_null() {
                return false;
            }
        }
        block.clone_from(values);
        true
    }
}

/// Reads a reference that is written as `{id: …}`, as `{name: …}` or as a text.
fn read_reference(reference: &Value) -> &str {
    [&reference["id"], &reference["name"], reference]
        .into_iter()
        .find_map(Value::as_str)
        .unwrap_or_default()
}
