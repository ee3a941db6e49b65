//! Preserves configured values in a declarative file while the plugin's release lacks their fields.
//!
//! Kong rejects a file with an unknown field, but skips `_ignore`. With the values there, the agent
//! can change release and configuration in one reload, in both directions, without the control
//! plane.
//!
//! For example, while the release has no field `burst`:
//!
//! ```yaml
//! - name: limiter
//!   config: {rate: 5}
//!   _ignore: [{kctl_whole_config: {rate: 5, burst: 9}}]
//! ```

use serde_json::{Map, Value, json};

use crate::fit::fit;
use crate::schema::Schema;

const IGNORE: &str = "_ignore";
/// The key of the whole configuration. A file without this text keeps none.
pub const WHOLE_CONFIG_KEY: &str = "kctl_whole_config";

/// The configuration that is preserved in a row (an element of `plugins`), if any.
pub(super) fn whole_config(row: &Map<String, Value>) -> Option<&Map<String, Value>> {
    row.get(IGNORE)?[0][WHOLE_CONFIG_KEY].as_object()
}

/// Gives the row's `config` all the values that the schema has fields for, and no others.
pub(super) fn fit_row(schema: &Schema, row: &mut Map<String, Value>) {
    let Some(whole) = whole_config(row)
        .or_else(|| row.get("config")?.as_object())
        .cloned()
    else {
        return;
    };

    let mut config = whole.clone();
    let dropped_values = fit(schema, &mut config);
    if !dropped_values.is_empty() {
        row.insert(IGNORE.to_owned(), json!([{ WHOLE_CONFIG_KEY: whole }]));
    } else if whole_config(row).is_some() {
        // Every value fits again, so the copy is no longer needed.
        row.shift_remove(IGNORE);
    }
    row.insert("config".to_owned(), config.into());
    schema.drop_undeclared_config(row);
}
