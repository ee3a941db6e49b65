//! Says once what holds for many plugins or nodes.

use kctl_shared::attention::{MAX_NAMED, join_names};

/// Whether so many items get a summary instead of lines of their own.
pub fn is_many(count: usize) -> bool {
    count > MAX_NAMED
}

/// Collects the values of equal keys, in the order in which the keys first appear.
pub fn group_by_key<K: PartialEq, V>(pairs: impl IntoIterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Takes pairs of a fact and a name, and returns each fact once. A fact begins with its names,
/// unless it holds for all `total` names.
pub fn merge_facts(facts: impl IntoIterator<Item = (String, String)>, total: usize) -> Vec<String> {
    group_by_key(facts)
        .into_iter()
        .map(|(fact, mut names)| {
            names.dedup();
            if names.len() == total {
                fact
            } else {
                format!("{}: {fact}", join_names(&names))
            }
        })
        .collect()
}
