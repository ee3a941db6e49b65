//! Says once what holds for many plugins or nodes.

use kctl_shared::attention::{MAX_NAMED, join_names};
use kctl_shared::report::group_by_key;

/// Whether so many items get a summary instead of lines of their own.
pub fn is_many(count: usize) -> bool {
    count > MAX_NAMED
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
