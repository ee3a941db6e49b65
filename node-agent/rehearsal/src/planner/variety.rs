//! Groups equal configurations of a plugin, and orders the groups so that the first ones differ the
//! most. A rehearsal has room only for the first ones.
//!
//! Groups are compared by their features: their kind of scope, and one feature for each field. It
//! includes the value if that probably selects a code path: if the field has few distinct values,
//! as `policy` does, or if the value is an edge case such as 0. Of other fields, such as a key or a
//! URL, only the presence counts.
//!
//! Fields and values are kept as hashes, because there can be 100,000 configurations.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use kctl_kong_config::scope::ScopeKind;
use kctl_router::entities::row;
use serde_json::Value;

use super::catalog::{ConfigCatalog, RehearsedConfig};

/// A field with more distinct values than this selects no code path.
const MAX_ENUM_VALUES: usize = 12;

/// Configurations that agree in their kind of scope, and in their settings both before and after
/// the change. Never empty.
pub type AlikeConfigs<'a> = Vec<&'a RehearsedConfig>;

/// What a group adds to the groups before it. The most valuable sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Novelty {
    NewFeature,
    /// It has no new feature, and is the nth group with exactly its features, from 1. So every set
    /// of features gets one group before any gets a second.
    NthAlike(usize),
}

pub fn group_and_order<'a>(
    catalog: &ConfigCatalog,
    configs: &[&'a RehearsedConfig],
) -> Vec<AlikeConfigs<'a>> {
    let mut groups = group_equal(catalog, configs);
    groups.sort_by_key(|group| Reverse(group.len()));
    order_by_novelty(groups)
}

fn group_equal<'a>(
    catalog: &ConfigCatalog,
    configs: &[&'a RehearsedConfig],
) -> Vec<AlikeConfigs<'a>> {
    let mut groups = BTreeMap::<_, AlikeConfigs>::new();
    for &config in configs {
        let former = catalog.find_former(config).map(|former| &former.settings);
        let content = (scope_kinds(config), &config.settings, former, config.role);
        groups.entry(content).or_default().push(config);
    }
    groups.into_values().collect()
}

fn order_by_novelty(groups: Vec<AlikeConfigs<'_>>) -> Vec<AlikeConfigs<'_>> {
    let enum_fields = find_enum_fields(&groups);
    let mut seen_features = BTreeSet::new();
    let mut counts = BTreeMap::<u64, usize>::new();
    let mut rated = Vec::new();
    for group in groups {
        let features = list_features(group[0], &enum_fields);
        let count = counts.entry(hash(&features)).or_default();
        *count += 1;
        let novelty = if features.is_subset(&seen_features) {
            Novelty::NthAlike(*count)
        } else {
            Novelty::NewFeature
        };
        seen_features.extend(features);
        rated.push((novelty, group));
    }
    rated.sort_by_key(|(novelty, _)| *novelty);
    rated.into_iter().map(|(_, group)| group).collect()
}

/// Returns the hashes of the fields that have few distinct values.
fn find_enum_fields(groups: &[AlikeConfigs]) -> BTreeSet<u64> {
    let mut values_by_field = BTreeMap::<u64, BTreeSet<u64>>::new();
    for group in groups {
        row::for_each_leaf(&group[0].parse_settings(), "", &mut |field, value| {
            let values = values_by_field.entry(hash(field)).or_default();
            // One value beyond the limit is enough to rule the field out.
            if values.len() <= MAX_ENUM_VALUES {
                values.insert(hash(value));
            }
        });
    }
    values_by_field.retain(|_, values| values.len() <= MAX_ENUM_VALUES);
    values_by_field.into_keys().collect()
}

fn list_features(config: &RehearsedConfig, enum_fields: &BTreeSet<u64>) -> BTreeSet<u64> {
    let mut features = BTreeSet::from([hash(scope_kinds(config))]);
    row::for_each_leaf(&config.parse_settings(), "", &mut |field, value| {
        let value_matters = enum_fields.contains(&hash(field)) || is_edge_case(value);
        let feature = if value_matters {
            hash((field, value))
        } else {
            hash(field)
        };
        features.insert(feature);
    });
    features
}

/// Whether code often treats this value specially, in whichever field it is.
fn is_edge_case(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Number(number) => matches!(number.as_i64(), Some(0 | -1)),
        // Null, a boolean, or an empty list or map.
        _ => true,
    }
}

/// For each kind of entity, such as a route, whether the configuration is attached to one.
fn scope_kinds(config: &RehearsedConfig) -> [bool; 4] {
    ScopeKind::ALL.map(|kind| config.scope.get(kind).is_some())
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
