//! Remembers the sets of routes that could each have won the same logged request. Too many are
//! possible to list them beforehand, so requests discover them.

use kctl_protocol::routes::RouteKey;
use rustc_hash::FxHashSet;

use super::keys::combine;

/// Limits the memory. A route that matches only by host combines with every other route.
const MAX_COMBINATIONS: usize = 10_000;

#[derive(Debug)]
pub struct Combination {
    pub key: RouteKey,
    /// The keys of its routes. One key may stand for several that look the same in a log.
    pub parts: Box<[RouteKey]>,
}

#[derive(Debug, Default)]
pub struct Combinations {
    list: Vec<Combination>,
    known_keys: FxHashSet<RouteKey>,
}

impl Combinations {
    /// Returns the key for `parts`; `None` if they are a new combination beyond the limit.
    pub fn register(&mut self, parts: &[RouteKey]) -> Option<RouteKey> {
        let key = combine(parts);
        if !self.known_keys.contains(&key) {
            if self.list.len() >= MAX_COMBINATIONS {
                return None;
            }
            self.known_keys.insert(key);
            self.list.push(Combination {
                key,
                parts: parts.into(),
            });
        }
        Some(key)
    }

    /// In the order of their discovery.
    pub fn as_slice(&self) -> &[Combination] {
        &self.list
    }
}
