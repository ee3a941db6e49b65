//! Environment variables, and the names under which they override Kong's settings.

use std::collections::BTreeMap;

/// The variables of a process, by name.
pub type Variables = BTreeMap<String, String>;

/// Another name for [`Variables`], used for those that kctl passes to one of Kong's commands.
pub type Environment = Variables;

/// The variable that overrides the setting `key`.
pub fn variable(key: &str) -> String {
    format!("KONG_{}", key.to_uppercase())
}
