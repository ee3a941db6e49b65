//! Groups equal configurations, and orders the groups so that the first ones differ the most.
//!
//! A *feature* is a field with its value. If a field has many values, as a key or a URL does, only
//! its presence counts. The *shape* of a configuration is the set of its features.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher as _};

use kctl_kong_config::scope::ScopeKind;
use serde_json::Value;

use super::catalog::Config;
use crate::entities::row;

/// A field with more values than this probably selects no code path.
const MAX_MODES: usize = 12;

/// Configurations with the same settings and kind of scope; never empty.
pub type Group<'a> = Vec<&'a Config>;
/// Hashes of some values, by the hash of their field.
type Values = BTreeMap<u64, BTreeSet<u64>>;

pub fn group_and_order<'a>(configs: Vec<&'a Config>) -> Vec<Group<'a>> {
    let mut by_content = BTreeMap::<_, Group>::new();
    for config in configs {
        by_content
            .entry((scope_kinds(config), &config.settings))
            .or_default()
            .push(config);
    }
    let mut groups: Vec<Group> = by_content.into_values().collect();
    groups.sort_by_key(|group| Reverse(group.len()));

    // Groups with a new feature come first. After them, the shapes take turns.
    let values = collect_values(&groups);
    let mut seen_features = BTreeSet::new();
    let mut turns = BTreeMap::<u64, usize>::new();
    let mut ranked = Vec::new();
    for group in groups {
        let shape = shape_of(group[0], &values);
        let turn = turns.entry(hash(&shape)).or_default();
        *turn += 1;
        let rank = if shape.is_subset(&seen_features) {
            *turn
        } else {
            0
        };
        seen_features.extend(shape);
        ranked.push((rank, group));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, group)| group).collect()
}

fn collect_values(groups: &[Group]) -> Values {
    let mut values = Values::new();
    for group in groups {
        row::for_each_leaf(&group[0].parse_settings(), "", &mut |path, value| {
            let known = values.entry(hash(path)).or_default();
            if known.len() <= MAX_MODES {
                known.insert(hash(value));
            }
        });
    }
    values
}

fn shape_of(config: &Config, values: &Values) -> BTreeSet<u64> {
    let mut shape = BTreeSet::from([hash(scope_kinds(config))]);
    row::for_each_leaf(&config.parse_settings(), "", &mut |path, value| {
        let is_mode = values[&hash(path)].len() <= MAX_MODES;
        let counts = is_mode || is_edge_case(value);
        shape.insert(hash((path, counts.then_some(value))));
    });
    shape
}

fn is_edge_case(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Number(number) => matches!(number.as_i64(), Some(0 | -1)),
        _ => true,
    }
}

fn scope_kinds(config: &Config) -> [bool; 4] {
    ScopeKind::ALL.map(|kind| config.scope.get(kind).is_some())
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
