//! Shows the configurations that a coming release inherits: Kong has them already, and the new
//! schema will apply to them.

use std::collections::BTreeSet;

use kctl_kong_config::exchange::{ConfigAnswer, InheritedConfig};
use kctl_kong_config::secret::Secrets;
use kctl_protocol::configs::SecretFields;
use kctl_protocol::proto::v1;
use serde_json::{Value, json};

use crate::secret_fields::mask_fields;

/// `answer` is an agent's comparison of a request with Kong, as if Kong had the new schema.
/// `entry_count` is the number of configurations in that request.
pub fn list_inherited(
    answer: &ConfigAnswer,
    entry_count: usize,
    variable_fields: &SecretFields,
) -> Vec<v1::InheritedConfig> {
    let requested_ids = find_requested_ids(answer, entry_count);
    answer
        .forecast
        .inherited
        .iter()
        .map(|config| inherited_view(config, &requested_ids, variable_fields))
        .collect()
}

/// The ids of the configurations that the request describes or changes.
fn find_requested_ids(answer: &ConfigAnswer, entry_count: usize) -> BTreeSet<&String> {
    let comparison = &answer.comparison;
    // The agent compares one list: the request's `entry_count` configurations, then the stored
    // ones. `ids` maps a position in that list to the configuration's id.
    let described_ids = comparison.ids.range(..entry_count).map(|(_, id)| id);
    let changed_ids = comparison.changes.iter().map(|change| &change.id);
    described_ids.chain(changed_ids).collect()
}

fn inherited_view(
    config: &InheritedConfig,
    requested_ids: &BTreeSet<&String>,
    variable_fields: &SecretFields,
) -> v1::InheritedConfig {
    let paths = variable_fields.get(&config.plugin);
    let mut body = json!({ "config": config.config });
    paths.map_or(Secrets::NONE, Secrets::at).mask(&mut body);
    // The values for which the new schema has no field are shown as changes to `null`.
    let dropped = config
        .dropped
        .iter()
        .map(|(path, value)| v1::ConfigFieldChange {
            path: path.clone(),
            old: value.to_string(),
            new: Value::Null.to_string(),
        });
    let mut change = v1::ConfigChange {
        plugin: config.plugin.clone(),
        fields: dropped.collect(),
        ..Default::default()
    };
    mask_fields(&mut change, variable_fields);
    v1::InheritedConfig {
        plugin: change.plugin,
        scope: config.scope.clone(),
        config: body["config"].to_string(),
        dropped: change.fields,
        requested: requested_ids.contains(&config.id),
    }
}
