//! Infers why Kong's *prepared* settings, the output of its last `kong prepare`, differ from
//! kong.conf. The doctor's checks choose their advice by the answer.
//!
//! Kong does not record that. The evidence is which keys differ, which variables are visible, which
//! file is newer, and whether another file fits better.
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kctl_kong::environment::variable;

use super::facts::{ConfFacts, DoctorFacts};

/// If at least so many of the file's settings run with other values, that points to another file.
const OTHER_FILE_THRESHOLD: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfOrigin {
    /// kong.conf explains everything.
    Conf,
    /// kong.conf was edited after Kong read it.
    EditedConf,
    /// Environment variables where Kong was started.
    Environment,
    /// Another file; `None` if it is unknown which.
    OtherConf(Option<PathBuf>),
}

/// What differs between the file and what was last prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfDifference {
    /// Whether the list of plugins differs.
    pub plugins: bool,
    /// Whether `lua_package_path` differs.
    pub lua_path: bool,
    /// Further keys that the file sets, but that run with another value.
    pub keys_in_file: BTreeSet<String>,
    /// Keys that the file does not set, but that run with another value than Kong's default.
    pub other_keys: BTreeSet<String>,
}

impl ConfDifference {
    pub fn keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        if self.plugins {
            keys.push("plugins".to_owned());
        }
        if self.lua_path {
            keys.push("lua_package_path".to_owned());
        }
        keys.extend(self.keys_in_file.iter().cloned());
        keys.extend(self.other_keys.iter().cloned());
        keys
    }
}

/// Compares kong.conf with the prepared configuration. Empty if one of them cannot be read.
pub fn difference(facts: &DoctorFacts) -> ConfDifference {
    let (Some(conf), Some(prepared)) = (facts.conf(), facts.prepared()) else {
        return ConfDifference::default();
    };
    // The doctor has run `kong prepare` in a temporary prefix, and compared the result with the
    // prepared settings. That covers all keys but `plugins` and `lua_package_path`.
    let differing_keys = facts
        .dry_run
        .value()
        .map(|dry_run| dry_run.differing_keys.clone())
        .unwrap_or_default();
    let (keys_in_file, other_keys) = differing_keys
        .into_iter()
        .partition(|key| conf.values.contains_key(key));

    let expanded = |names: &[String]| facts.dialect.expand_bundled(names);
    let can_read_plugins = conf.plugin_list_error.is_none();
    // The doctor does not read vaults.
    let can_read_lua_path = !conf.lua_path.contains("{vault://");
    ConfDifference {
        plugins: can_read_plugins
            && expanded(&conf.plugin_names) != expanded(&prepared.plugin_names),
        lua_path: can_read_lua_path && conf.lua_path != prepared.lua_path,
        keys_in_file,
        other_keys,
    }
}

/// Chooses the most likely explanation for the [`difference`].
pub fn origin(facts: &DoctorFacts) -> ConfOrigin {
    let difference = difference(facts);
    let Some(conf) = facts.conf() else {
        return ConfOrigin::Conf;
    };
    if facts.prepared().is_some() && names_other_prefix(conf, &facts.prefix) {
        // The file belongs to another Kong.
        return ConfOrigin::OtherConf(conf.better_matches.first().cloned());
    }

    let keys = difference.keys();
    if keys.is_empty() {
        return ConfOrigin::Conf;
    }
    let are_all_overridden = keys
        .iter()
        .all(|key| facts.environment.contains_key(&variable(key)));
    if are_all_overridden {
        return ConfOrigin::Environment;
    }

    guess_origin(conf, &difference)
}

/// Whether the file sets another prefix. A relative prefix matches if the real one ends with it.
fn names_other_prefix(conf: &ConfFacts, real_prefix: &Path) -> bool {
    conf.values
        .get("prefix")
        .is_some_and(|written| !real_prefix.ends_with(written))
}

/// Guesses the cause of a difference that the visible variables do not explain.
fn guess_origin(conf: &ConfFacts, difference: &ConfDifference) -> ConfOrigin {
    let has_many_differences = difference.keys_in_file.len() >= OTHER_FILE_THRESHOLD;
    // Another file on this machine that agrees with the prepared settings.
    let better_match = conf.better_matches.first().cloned();
    // A later edit explains the difference, unless the evidence for another file is strong.
    if conf.is_newer_than_prepared {
        return if has_many_differences && better_match.is_some() {
            ConfOrigin::OtherConf(better_match)
        } else {
            ConfOrigin::EditedConf
        };
    }
    // The file was not edited after `kong prepare`. Many differences point to another file, and a
    // few to variables that the doctor cannot see.
    if better_match.is_some() || has_many_differences {
        ConfOrigin::OtherConf(better_match)
    } else {
        ConfOrigin::Environment
    }
}

/// The Lua path of the next start.
pub fn lua_path(facts: &DoctorFacts) -> &str {
    let conf = facts.conf().map(|conf| &conf.lua_path);
    let prepared = facts.prepared().map(|prepared| &prepared.lua_path);
    let path = if is_lua_path_from_environment(facts) {
        prepared
    } else {
        conf.or(prepared)
    };
    path.map_or("", String::as_str)
}

/// Whether the Lua path comes from the environment that starts Kong.
pub fn is_lua_path_from_environment(facts: &DoctorFacts) -> bool {
    difference(facts).lua_path && origin(facts) == ConfOrigin::Environment
}

/// Keys whose values come from the environment that starts Kong and must be passed to Kong's
/// commands. Settings that Kong rejects are left out.
pub fn keys_from_environment(facts: &DoctorFacts) -> BTreeSet<String> {
    let difference = difference(facts);
    let mut keys: BTreeSet<String> = match origin(facts) {
        ConfOrigin::Conf | ConfOrigin::OtherConf(_) => BTreeSet::new(),
        // The edit explains the keys that the file sets. The other keys came from variables.
        ConfOrigin::EditedConf => difference.other_keys,
        ConfOrigin::Environment => difference.keys().into_iter().collect(),
    };
    let has_invalid_nginx_setting = facts
        .prepared()
        .is_some_and(|prepared| prepared.rejection.is_some());
    if has_invalid_nginx_setting {
        // Any `nginx_*` setting may be the invalid one. Keep only `nginx_worker_processes` and its
        // aliases.
        let may_be_invalid = |key: &str| key.starts_with("nginx_") && !key.ends_with("_processes");
        keys.retain(|key| !may_be_invalid(key));
    }
    keys
}
