//! Searches for the file that Kong was really started with, if kong.conf contradicts its settings.
//!
//! `env` is the *prepared* configuration: what `kong prepare` has written to `.kong_env`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_conf_editor::dialect::Grammar;
use kctl_host::durable::sorted_entries;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::installation::locate;

use super::normalize_switch;

/// Finds other files from which Kong may have been started, if the file at `path` contradicts the
/// running settings. Searches beside that file and in Kong's default places.
pub(super) fn find_better_matches(
    path: &Path,
    values: &BTreeMap<String, String>,
    env: &KongEnv,
    grammar: Grammar,
) -> Vec<PathBuf> {
    // A Kong with a kong.yml prepares no settings to compare with.
    if matches!(grammar, Grammar::Yml(_)) {
        return Vec::new();
    }
    let contradicted_keys = find_contradicted_keys(values, env);
    if contradicted_keys.is_empty() {
        return Vec::new();
    }

    let siblings = path.parent().map(sorted_entries).unwrap_or_default();
    let siblings = siblings.into_iter().filter(|sibling| {
        sibling
            .extension()
            .is_some_and(|extension| extension == "conf")
    });
    let mut candidates: Vec<PathBuf> = siblings.chain(locate::default_conf_paths()).collect();
    candidates.sort();
    candidates.dedup();
    let real_path = std::fs::canonicalize(path).ok();
    candidates.retain(|other| {
        let Ok(file) = ConfFile::read(other, grammar) else {
            return false;
        };
        let other_values = file.conf.to_map();
        let is_other_file = std::fs::canonicalize(other).ok() != real_path;
        // Kong cannot have been prepared from a file that was written later.
        let is_old_enough = file.modified <= env.modified;
        is_other_file && is_old_enough && explains_prepared(&other_values, &contradicted_keys, env)
    });
    candidates
}

/// Whether a file with these `values` agrees with the prepared configuration, and also sets one of
/// the `contradicted_keys` to its prepared value.
fn explains_prepared(
    values: &BTreeMap<String, String>,
    contradicted_keys: &BTreeSet<String>,
    env: &KongEnv,
) -> bool {
    let has_same_prefix = values.get("prefix").map(String::as_str) == env.get("prefix");
    let explains_a_key = contradicted_keys.iter().any(|key| {
        values.get(key).map(|value| normalize_switch(value)) == env.get(key).map(normalize_switch)
    });
    has_same_prefix && find_contradicted_keys(values, env).is_empty() && explains_a_key
}

/// Finds the keys of a file whose `values` differ from the prepared ones.
fn find_contradicted_keys(values: &BTreeMap<String, String>, env: &KongEnv) -> BTreeSet<String> {
    values
        .iter()
        .filter(|(key, value)| is_comparable(key) && !value.is_empty())
        .filter(|(key, value)| {
            env.get(key)
                .is_some_and(|running| normalize_switch(running) != normalize_switch(value))
        })
        .map(|(key, _)| key.clone())
        .collect()
}

/// Whether the value in `.kong_env` can be compared with the file's. Listeners may differ in text
/// but mean the same.
fn is_comparable(key: &str) -> bool {
    !key.ends_with("_listen")
}
