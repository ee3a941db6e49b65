//! Knows which of Kong's routes each change in progress affects.
//!
//! For each change, the leader sends a watch: a name, and a [`RouteSelector`] that says which
//! plugin configurations change. The affected routes are those to which these configurations apply.
//! To find them, the agent needs a reading: it fetches the routes and configurations from Kong.

use std::collections::BTreeSet;

use kctl_protocol::routes::{RouteKey, RouteSelector, RouteWatches};
use kctl_reconcile::gateway::RouteSets;
use kctl_router::route_table::{PluginScopes, RouteTable, Selection};

use super::schedule::ReadingReason;

const AMBIGUOUS: &str = "the access log cannot tell its routes from many others";

#[derive(Debug, Default)]
pub(super) struct AffectedRoutes {
    entries: Vec<Entry>,
    /// The routes for which a 404 was counted that may instead be Kong's "no route matched",
    /// because they have conditions that the access log does not show.
    with_unclear_404: BTreeSet<RouteKey>,
    /// The watches whose counts may be too low: a request fitted too many routes to count for any.
    ambiguous_watches: BTreeSet<String>,
}

/// The routes of one selector. Several watches can share it, as after two upgrades of a plugin.
#[derive(Debug)]
struct Entry {
    /// The watches that existed when the routes were read. A new watch needs a new reading, because
    /// the plugin may have other configurations by then.
    watches: BTreeSet<String>,
    selector: RouteSelector,
    /// The error says why Kong's routes could not be read.
    routes: Result<Selection, String>,
}

impl AffectedRoutes {
    /// Finds the routes of all `watches` anew.
    pub fn look_up(&mut self, watches: &RouteWatches, table: &RouteTable, plugins: &PluginScopes) {
        self.entries.clear();
        for (watch, selector) in watches {
            let mut entries = self.entries.iter_mut();
            if let Some(entry) = entries.find(|entry| entry.selector == *selector) {
                entry.watches.insert(watch.clone());
            } else {
                let routes = Selection::new(table, selector, plugins);
                self.insert(watch, selector, Ok(routes));
            }
        }
    }

    /// Records after a failed reading why the new watches have no routes. The others keep theirs.
    pub fn note_failure(&mut self, watches: &RouteWatches, cause: &str) {
        for (watch, selector) in watches {
            if self.reason_to_read(watch, selector) != ReadingReason::Nothing {
                self.insert(watch, selector, Err(cause.to_owned()));
            }
        }
    }

    /// Why this watch needs a reading; `Nothing` if its routes are known.
    pub fn reason_to_read(&self, watch: &str, selector: &RouteSelector) -> ReadingReason {
        let mut entries = self.entries.iter();
        match entries.find(|entry| entry.watches.contains(watch) && entry.selector == *selector) {
            Some(entry) if entry.routes.is_ok() => ReadingReason::Nothing,
            Some(_) => ReadingReason::FailedWatch,
            None => ReadingReason::NewWatch,
        }
    }

    /// Notes the route only while some change is watched.
    pub fn note_unclear_404(&mut self, route: RouteKey) {
        if !self.entries.is_empty() {
            self.with_unclear_404.insert(route);
        }
    }

    /// Marks the watches that have missed a request since the last call, because it fitted too many
    /// routes to count for any.
    pub fn collect_ambiguous(&mut self, table: &mut RouteTable) {
        let undercounted_routes = table.take_crowded_keys();
        for entry in &self.entries {
            if let Ok(routes) = &entry.routes
                && undercounted_routes.iter().any(|key| routes.affects(*key))
            {
                self.ambiguous_watches.extend(entry.watches.clone());
            }
        }
    }

    /// The routes of those `watches` that have been looked up, or the reason why their requests
    /// cannot be counted by route. Forgets all other watches.
    pub fn report(&mut self, watches: &RouteWatches, table: &mut RouteTable) -> RouteSets {
        self.forget_ended(watches);
        self.collect_ambiguous(table);
        let mut sets = RouteSets::new();
        for entry in &mut self.entries {
            let set = match &mut entry.routes {
                // This marks the routes with an unclear 404 as not certainly affected.
                Ok(routes) => Ok(routes.update(table, &self.with_unclear_404)),
                Err(cause) => Err(cause.clone()),
            };
            for watch in &entry.watches {
                if set.is_ok() && self.ambiguous_watches.contains(watch) {
                    sets.insert(watch.clone(), Err(AMBIGUOUS.to_owned()));
                } else {
                    sets.insert(watch.clone(), set.clone());
                }
            }
        }
        sets
    }

    /// Forgets the watches that are not in `watches`. Only their names count: a watch whose
    /// selector has changed keeps its former routes until the next reading.
    fn forget_ended(&mut self, watches: &RouteWatches) {
        for entry in &mut self.entries {
            entry.watches.retain(|watch| watches.contains_key(watch));
        }
        self.entries.retain(|entry| !entry.watches.is_empty());
        self.ambiguous_watches
            .retain(|watch| watches.contains_key(watch));
        if self.entries.is_empty() {
            self.with_unclear_404.clear();
        }
    }

    /// Moves `watch` to an entry of its own.
    fn insert(&mut self, watch: &str, selector: &RouteSelector, routes: Result<Selection, String>) {
        for entry in &mut self.entries {
            entry.watches.remove(watch);
        }
        self.entries.push(Entry {
            watches: BTreeSet::from([watch.to_owned()]),
            selector: selector.clone(),
            routes,
        });
    }
}
