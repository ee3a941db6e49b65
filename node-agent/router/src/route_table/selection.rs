//! Selects the routes that a change affects, and names them for the traffic report.
//!
//! Requests are counted under a [`RouteKey`]. An access log cannot always tell routes apart, so a
//! key stands for one of these:
//!
//! - One route.
//! - Lookalikes: routes that always look the same in a log. The table knows them from the start.
//! - A combination: routes or lookalikes that could each have won one particular request. The table
//!   discovers combinations as requests come, so [`Selection::update`] adds them later.
//!
//! A key for several routes is selected if one of them is affected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::routes::{RouteKey, RouteLabel, RouteSelector, RouteSet};

use super::RouteTable;
use super::combinations::Combination;
use super::effects::{Effect, Effects, PluginScopes};
use super::pools::Pools;
use crate::entities::row;

/// The keys of one table that a change affects.
#[derive(Debug, Default)]
pub struct Selection {
    /// The result. Its `members` have a label for each selected key.
    set: Arc<RouteSet>,
    /// The selected keys of routes and of lookalikes.
    affected: BTreeMap<RouteKey, Affected>,
    /// Sorts the keys into `set.pools`: routes that run the same code, whose counts are summed.
    pools: Pools,
    /// How many of the table's combinations `set` has considered. The table only appends to them.
    seen_combinations: usize,
}

/// What the label of a selected key needs.
#[derive(Clone, Copy, Debug)]
struct Affected {
    /// The position in the table of the affected route after which the key is named.
    named_after: usize,
    /// The change affects every request that is counted under the key.
    is_certain: bool,
}

/// How little a key says about a request. A key for many routes, or a route for a whole host, is
/// in many combinations, so it makes a poor name for one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Vagueness {
    route_count: usize,
    matches_any_path: bool,
}

impl Selection {
    pub fn new(table: &RouteTable, selector: &RouteSelector, plugins: &PluginScopes) -> Self {
        let effects = Effects::new(selector, plugins);
        let mut selection = Self {
            pools: Pools::new(&table.routes, &effects),
            ..Self::default()
        };
        selection.select_routes(table, &effects);
        selection.select_lookalikes(table);

        let set = Arc::make_mut(&mut selection.set);
        for (&key, &affected) in &selection.affected {
            let label = write_label(table, &[key], affected);
            set.members.insert(key, label);
            selection.pools.add_member(set, key);
        }
        selection
    }

    /// Whether the change affects this route, or one of these lookalikes.
    pub fn affects(&self, key: RouteKey) -> bool {
        self.affected.contains_key(&key)
    }

    /// Returns the set, with the combinations that `table` has met by now. The keys in `doubted`
    /// may have counted requests that matched no route, so they are no longer certain.
    pub fn update(&mut self, table: &RouteTable, doubted: &BTreeSet<RouteKey>) -> Arc<RouteSet> {
        self.select_new_combinations(table);
        for key in doubted {
            self.mark_uncertain(*key);
        }
        self.set.clone()
    }

    fn select_routes(&mut self, table: &RouteTable, effects: &Effects<'_>) {
        let set = Arc::make_mut(&mut self.set);
        for (position, route) in table.routes.iter().enumerate() {
            let Some((effect, _)) = effects.on_route(route) else {
                continue;
            };
            let affected = Affected {
                named_after: position,
                is_certain: effect == Effect::AllRequests,
            };
            self.affected.insert(route.key, affected);
            set.stream_route_count += u32::from(!route.is_http);
        }
        set.route_count = self.affected.len() as u32;
    }

    fn select_lookalikes(&mut self, table: &RouteTable) {
        for (key, positions) in &table.lookalikes {
            let route_keys = table.keys_at(positions);
            if let Some(affected) = self.judge_together(table, &route_keys) {
                self.pools.assign_shared_key(*key, &route_keys);
                self.affected.insert(*key, affected);
            }
        }
    }

    fn select_new_combinations(&mut self, table: &RouteTable) {
        let combinations = table.combinations.as_slice();
        for Combination { key, parts } in combinations.iter().skip(self.seen_combinations) {
            if let Some(affected) = self.judge_together(table, parts) {
                let set = Arc::make_mut(&mut self.set);
                let label = write_label(table, parts, affected);
                set.members.insert(*key, label);
                self.pools.assign_shared_key(*key, parts);
                self.pools.add_member(set, *key);
                // Its requests may belong to any of its routes, so also sum them with each route.
                self.pools.add_to_candidate_pools(set, *key, parts);
            }
        }
        self.seen_combinations = combinations.len();
    }

    fn mark_uncertain(&mut self, key: RouteKey) {
        // Look first, because `make_mut` copies a set that a caller still holds.
        let label = self.set.members.get(&key);
        if label.is_some_and(|label| label.is_certain) {
            let label = Arc::make_mut(&mut self.set).members.entry(key);
            label.and_modify(|label| label.is_certain = false);
        }
    }

    /// Judges a key that stands for all of `keys`; `None` if none of them is affected. It takes the
    /// name of the least vague affected one.
    fn judge_together(&self, table: &RouteTable, keys: &[RouteKey]) -> Option<Affected> {
        let affected = keys
            .iter()
            .filter_map(|key| self.affected.get_key_value(key));
        let (_, least_vague) = affected.min_by_key(|(key, affected)| Vagueness {
            // Any key but that of lookalikes stands for a single route.
            route_count: table.lookalikes.get(key).map_or(1, Vec::len),
            matches_any_path: !table.routes[affected.named_after].has_paths,
        })?;
        Some(Affected {
            named_after: least_vague.named_after,
            is_certain: keys.iter().all(|key| self.is_certain(*key)),
        })
    }

    fn is_certain(&self, key: RouteKey) -> bool {
        let affected = self.affected.get(&key);
        affected.is_some_and(|affected| affected.is_certain)
    }
}

/// Names all routes behind `keys` together: `pay`, `pay or shop`, or `pay or 7 others`.
fn write_label(table: &RouteTable, keys: &[RouteKey], affected: Affected) -> RouteLabel {
    let name_of = |position: usize| row::printable(table.routes[position].identity.label());
    let routes = DistinctRoutes::of(table, keys);
    let other_count = routes.count() - 1;
    let other = routes
        .positions()
        .find(|position| *position != affected.named_after);

    let first_name = name_of(affected.named_after);
    let name = match other {
        None => first_name,
        Some(other) if other_count == 1 => format!("{first_name} or {}", name_of(other)),
        Some(_) => format!("{first_name} or {other_count} others"),
    };
    RouteLabel {
        name,
        protocol: table.find_protocol(routes.positions()),
        is_ambiguous: other.is_some(),
        is_certain: affected.is_certain,
        ..RouteLabel::default()
    }
}

/// The positions of all routes behind some keys, each once.
struct DistinctRoutes<'a> {
    /// The longest list of lookalikes, sorted. It is borrowed, because it can be in thousands of
    /// combinations.
    longest_list: &'a [usize],
    rest: BTreeSet<usize>,
}

impl<'a> DistinctRoutes<'a> {
    fn of(table: &'a RouteTable, keys: &[RouteKey]) -> Self {
        let mut lists: Vec<_> = keys
            .iter()
            .filter_map(|key| table.lookalikes.get(key))
            .collect();
        lists.sort_by_key(|list| list.len());
        let longest_list = lists.pop().map(Vec::as_slice).unwrap_or_default();

        let single_routes = keys.iter().filter_map(|key| table.find_position(*key));
        let rest = single_routes
            .chain(lists.into_iter().flatten().copied())
            .filter(|position| longest_list.binary_search(position).is_err())
            .collect();
        Self { longest_list, rest }
    }

    fn count(&self) -> usize {
        self.rest.len() + self.longest_list.len()
    }

    fn positions(&self) -> impl Iterator<Item = usize> {
        self.rest.iter().chain(self.longest_list).copied()
    }
}
