//! Finds and names the keys under which the requests are counted that a change affects. A key that
//! stands for several routes is included if one of them is affected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_protocol::routes::{RouteKey, RouteLabel, RouteSelector, RouteSet};

use super::RouteTable;
use super::effects::{Effect, Effects, PluginScopes};
use super::pools::Pools;
use crate::entities::row;

/// The keys of one table that a change affects.
#[derive(Debug, Default)]
pub struct Selection {
    /// The result: a label for each affected key.
    set: Arc<RouteSet>,
    /// The affected routes and cohorts.
    affected: BTreeMap<RouteKey, Affected>,
    pools: Pools,
    /// How many of the table's combinations `set` has considered.
    seen_combinations: usize,
}

/// What the label of an affected key needs.
#[derive(Clone, Copy, Debug)]
struct Affected {
    /// The position in the table of the affected route after which the key is named.
    namesake: usize,
    /// The change affects every request that is counted under the key.
    is_certain: bool,
}

/// How little a route or cohort says about a request. A large cohort, or a route for a whole host,
/// is part of many combinations, so it makes a poor name for one.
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
        selection.add_routes(table, &effects);
        // Count now, before the cohorts join the routes in `affected`.
        let route_count = selection.affected.len() as u32;
        selection.add_cohorts(table);

        let set = Arc::make_mut(&mut selection.set);
        set.route_count = route_count;
        set.members = selection
            .affected
            .iter()
            .map(|(key, affected)| (*key, write_label(table, &[*key], *affected)))
            .collect();
        for key in selection.affected.keys() {
            selection.pools.enrol(set, *key);
        }
        selection
    }

    /// Whether the change affects this route, or a route of this cohort.
    pub fn affects(&self, key: RouteKey) -> bool {
        self.affected.contains_key(&key)
    }

    /// Returns the set, with the combinations that `table` has met by now. The keys in `doubted`
    /// may have counted requests that matched no route, so they are no longer certain.
    pub fn update(&mut self, table: &RouteTable, doubted: &BTreeSet<RouteKey>) -> Arc<RouteSet> {
        self.add_new_combinations(table);
        for key in doubted {
            self.mark_uncertain(*key);
        }
        self.set.clone()
    }

    fn add_routes(&mut self, table: &RouteTable, effects: &Effects<'_>) {
        for (position, route) in table.routes.iter().enumerate() {
            let Some((effect, _)) = effects.on_route(route) else {
                continue;
            };
            let affected = Affected {
                namesake: position,
                is_certain: effect == Effect::AllRequests,
            };
            self.affected.insert(route.key, affected);
            if !route.is_http {
                Arc::make_mut(&mut self.set).stream_route_count += 1;
            }
        }
    }

    fn add_cohorts(&mut self, table: &RouteTable) {
        for (key, positions) in &table.cohorts {
            let parts = table.keys_at(positions);
            if let Some(affected) = self.merge_parts(table, &parts) {
                self.pools.define_shared_key(*key, &parts);
                self.affected.insert(*key, affected);
            }
        }
    }

    fn add_new_combinations(&mut self, table: &RouteTable) {
        let combinations = table.combinations.as_slice();
        for combination in combinations.iter().skip(self.seen_combinations) {
            if let Some(affected) = self.merge_parts(table, &combination.parts) {
                let label = write_label(table, &combination.parts, affected);
                let set = Arc::make_mut(&mut self.set);
                set.members.insert(combination.key, label);
                self.pools
                    .define_shared_key(combination.key, &combination.parts);
                self.pools.enrol(set, combination.key);
                self.pools
                    .enrol_with_candidates(set, combination.key, &combination.parts);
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

    /// Judges a cohort or a combination by its parts; `None` if no part is affected.
    fn merge_parts(&self, table: &RouteTable, parts: &[RouteKey]) -> Option<Affected> {
        Some(Affected {
            namesake: self.choose_namesake(table, parts)?,
            is_certain: parts.iter().all(|key| self.is_certain(*key)),
        })
    }

    /// Chooses the route that gives `parts` their name: that of the least vague affected part.
    fn choose_namesake(&self, table: &RouteTable, parts: &[RouteKey]) -> Option<usize> {
        let affected_parts = parts
            .iter()
            .filter_map(|key| self.affected.get_key_value(key));
        let least_vague = affected_parts.min_by_key(|(key, part)| Vagueness {
            // A key that is no cohort's stands for a single route.
            route_count: table.cohorts.get(key).map_or(1, Vec::len),
            matches_any_path: !table.routes[part.namesake].has_paths,
        });
        least_vague.map(|(_, part)| part.namesake)
    }

    fn is_certain(&self, key: RouteKey) -> bool {
        self.affected.get(&key).is_some_and(|part| part.is_certain)
    }
}

/// Names the routes and cohorts in `parts` together: `pay`, `pay or shop`, or `pay or 7 others`.
fn write_label(table: &RouteTable, parts: &[RouteKey], affected: Affected) -> RouteLabel {
    let name_of = |position: usize| row::printable(table.routes[position].identity.label());
    let routes = DistinctRoutes::of(table, parts);
    let other_count = routes.count() - 1;
    let other = routes
        .positions()
        .find(|position| *position != affected.namesake);

    let namesake = name_of(affected.namesake);
    let name = match other {
        None => namesake,
        Some(other) if other_count == 1 => format!("{namesake} or {}", name_of(other)),
        Some(_) => format!("{namesake} or {other_count} others"),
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
    /// Borrowed, because the same large cohort can be in thousands of combinations.
    largest_cohort: &'a [usize],
    rest: BTreeSet<usize>,
}

impl<'a> DistinctRoutes<'a> {
    fn of(table: &'a RouteTable, keys: &[RouteKey]) -> Self {
        let mut cohorts: Vec<_> = keys
            .iter()
            .filter_map(|key| table.cohorts.get(key))
            .collect();
        cohorts.sort_by_key(|cohort| cohort.len());
        let largest_cohort = cohorts.pop().map(Vec::as_slice).unwrap_or_default();

        let single_routes = keys.iter().filter_map(|key| table.find_position(*key));
        let rest = single_routes
            .chain(cohorts.into_iter().flatten().copied())
            .filter(|position| largest_cohort.binary_search(position).is_err())
            .collect();
        Self {
            largest_cohort,
            rest,
        }
    }

    fn count(&self) -> usize {
        self.rest.len() + self.largest_cohort.len()
    }

    fn positions(&self) -> impl Iterator<Item = usize> {
        self.rest.iter().chain(self.largest_cohort).copied()
    }
}
