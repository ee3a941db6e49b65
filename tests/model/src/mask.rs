//! Small sets of nodes or entities, as bit masks. They keep the millions of states small.

/// A set: bit `n` for node `n`, or for entity `n`.
pub type Mask = u8;

/// How many nodes there can be.
pub const NODES: usize = 3;

/// The set without members.
pub const EMPTY: Mask = 0;

/// The set that has only member `n`.
pub fn bit(n: usize) -> Mask {
    1 << n
}

pub fn has(mask: Mask, n: usize) -> bool {
    mask & bit(n) != 0
}

/// Whether every member of `part` is in `whole`.
pub fn is_subset(part: Mask, whole: Mask) -> bool {
    part & !whole == 0
}

/// Whether the two sets have a member in common.
pub fn overlaps(one: Mask, other: Mask) -> bool {
    one & other != EMPTY
}

/// The members of `mask` that are not in `excluded`.
pub fn without(mask: Mask, excluded: Mask) -> Mask {
    mask & !excluded
}

pub fn insert(mask: &mut Mask, n: usize) {
    *mask |= bit(n);
}

pub fn remove(mask: &mut Mask, n: usize) {
    *mask &= !bit(n);
}

/// The set of the nodes that satisfy a predicate.
pub fn nodes_where(predicate: impl Fn(usize) -> bool) -> Mask {
    (0..NODES).filter(|node| predicate(*node)).map(bit).sum()
}

/// Members of a set of nodes, lowest first.
pub fn nodes(mask: Mask) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |n| has(mask, *n))
}

/// The set that has only the lowest member of `mask`; empty if `mask` is.
pub fn lowest(mask: Mask) -> Mask {
    mask.isolate_lowest_one()
}
