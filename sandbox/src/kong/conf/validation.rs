//! Checks and normalises each setting of the simulated Kong, after defaults, file and environment
//! have been merged. Errors have Kong's wording.

use super::{SettingKind, Settings, default_settings, grammar, kind};
use crate::kong::version;

const LOG_LEVELS: [&str; 8] = [
    "debug", "info", "notice", "warn", "error", "crit", "alert", "emerg",
];

/// Drops settings without a value. A list that has a default stays: `plugins =` means "no plugins".
pub fn drop_empty_values(values: &mut Settings) {
    let defaults = default_settings();
    values.retain(|key, value| {
        if !value.is_empty() {
            return true;
        }
        kind(key) == Some(SettingKind::List) && defaults.contains_key(key)
    });
}

/// Checks each value against its type, and rewrites booleans and lists in one spelling.
pub fn normalize_values(values: &mut Settings, errors: &mut Vec<String>) {
    for (key, value) in values {
        match kind(key) {
            Some(SettingKind::Bool) => match value.to_ascii_lowercase().as_str() {
                "on" | "true" => *value = "true".to_owned(),
                "off" | "false" => *value = "false".to_owned(),
                _ => errors.push(format!("{key} is not a boolean: '{value}'")),
            },
            Some(SettingKind::Number) if value.parse::<f64>().is_err() => {
                errors.push(format!("{key} is not a number: '{value}'"));
            }
            Some(SettingKind::List) => *value = grammar::items(value).join(","),
            _ => {}
        }
    }
}

/// Checks the settings that allow only a few values.
pub fn check_choices(values: &Settings, errors: &mut Vec<String>) {
    let databases: &[&str] = if version::is_at_least(1, 1, 0) {
        &["postgres", "off"]
    } else {
        &["postgres"]
    };
    let roles = ["data_plane", "control_plane", "traditional"];
    let router_flavors = ["traditional", "traditional_compatible", "expressions"];
    check_choice(values, "log_level", &LOG_LEVELS, errors);
    check_choice(values, "database", databases, errors);
    check_choice(values, "role", &roles, errors);
    check_choice(values, "router_flavor", &router_flavors, errors);
}

fn check_choice(values: &Settings, key: &str, allowed: &[&str], errors: &mut Vec<String>) {
    if let Some(value) = values.get(key)
        && !allowed.contains(&value.as_str())
    {
        errors.push(format!(
            "{key} has an invalid value: '{value}' ({})",
            allowed.join(", ")
        ));
    }
}
