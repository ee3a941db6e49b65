//! Environment variables, and the names under which they override Kong's settings.

use std::collections::BTreeMap;

/// The variables of a process, by name.
pub type Variables = BTreeMap<String, String>;

/// Environment of Kong's commands beyond PATH and HOME.
pub type Environment = BTreeMap<String, String>;

/// The variable that overrides the setting `key`.
pub fn variable(key: &str) -> String {
    format!("KONG_{}", key.to_uppercase())
}
