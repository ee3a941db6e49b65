//! Finds the details of a result, such as one header, that vary although the same plugins got the
//! same request.

use std::collections::{BTreeMap, BTreeSet};

/// `K` identifies a detail: a [`super::MessageDetail`], or its name in `plugin try --save`'s file.
#[derive(Debug)]
pub(crate) struct Variations<K> {
    /// These details have had different values.
    pub in_value: BTreeSet<K>,
    /// These come and go.
    pub optional: BTreeSet<K>,
}

impl<K> Default for Variations<K> {
    fn default() -> Self {
        Self {
            in_value: BTreeSet::new(),
            optional: BTreeSet::new(),
        }
    }
}

impl<K: Clone + Ord> Variations<K> {
    /// Takes two results that should be equal.
    pub fn learn(&mut self, one: &BTreeMap<K, String>, other: &BTreeMap<K, String>) {
        for detail in list_all(one, other) {
            if one.contains_key(detail) != other.contains_key(detail) {
                self.optional.insert(detail.clone());
            } else if one[detail] != other[detail] {
                self.in_value.insert(detail.clone());
            }
        }
    }
}

/// The details of `former`, and then those that only `new` has.
pub(crate) fn list_all<'a, K: Ord>(
    former: &'a BTreeMap<K, String>,
    new: &'a BTreeMap<K, String>,
) -> impl Iterator<Item = &'a K> {
    let added = new.keys().filter(|detail| !former.contains_key(detail));
    former.keys().chain(added)
}

/// Whether the result changes more than once, as in 200, 500, 200, and so counts as random. A
/// single change, as in 200, 429, 429, has a cause, such as a used-up limit or a filled cache.
pub(crate) fn switches_often<T: PartialEq>(results: impl IntoIterator<Item = T>) -> bool {
    let results = Vec::from_iter(results);
    results.array_windows().filter(|[a, b]| a != b).count() > 1
}
