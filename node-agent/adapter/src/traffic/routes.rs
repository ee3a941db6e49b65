//! Holds the table that attributes requests to Kong's routes, and the routes of each change in
//! progress. `reading` fetches them from Kong when the `schedule` says so.
//!
//! The leader sends a *watch* for each change in progress. Its *selector* says which plugin
//! configurations change, and the *selection* is the routes that these apply to.
//!
//! Requests are counted by *key*. A key stands for one route, or for a group of routes that the
//! access log cannot tell apart. A key is *crowded* if a request may have been for it, but
//! matched too many routes to be attributed.

mod reading;
mod schedule;

use std::cell::Cell;
use std::collections::BTreeSet;

use kctl_kong::entities::config_cache;
use kctl_protocol::routes::{RouteKey, RouteSelector, RouteWatches};
use kctl_reconcile::gateway::RouteSets;
use kctl_router::route_table::{LoggedRequest, Miss, PluginScopes, RouteTable, Selection};
use schedule::{Need, Outcome, Schedule};

/// Kong's answer to a request that matches no route.
const NOT_FOUND: u16 = 404;

#[derive(Debug, Default)]
pub(super) struct Routes {
    table: RouteTable,
    /// Identifies the configuration behind `table`, on a node without a database.
    version: Option<Version>,
    /// The most urgent reason to read the routes again that requests have given. Any request is
    /// a weak reason (`Traffic`), and one for a route that `table` lacks is a stronger one.
    need: Cell<Need>,
    schedule: Schedule,
    lookups: Vec<Lookup>,
    /// The keys under which a 404 was counted that may instead be Kong's "no route matched".
    /// Collected only while changes are in progress.
    keys_with_unclear_404: BTreeSet<RouteKey>,
    /// The watches that select a crowded key, so that their counts are incomplete.
    crowded_watches: BTreeSet<String>,
}

/// Changes with the configuration of a node without a database.
#[derive(Debug, PartialEq, Eq)]
enum Version {
    /// The hash that the Admin API reports.
    Hash(String),
    /// Of a data plane without an Admin API: the version of its cached configuration.
    Cache(config_cache::Version),
    /// Of any other node: a stamp of its declarative file, or else of its prepared settings.
    Files(u64),
}

/// The routes of one selector. Several watches can share a selector, as after two upgrades of a
/// plugin.
#[derive(Debug)]
struct Lookup {
    /// The names of the watches that existed when the routes were read. A new watch needs a new
    /// reading, because the plugin may have other configurations by then.
    watches: BTreeSet<String>,
    selector: RouteSelector,
    /// The error says why Kong's routes could not be read.
    selection: Result<Selection, String>,
}

impl Routes {
    /// Finds the route of a request.
    pub fn attribute(&mut self, request: &LoggedRequest<'_>) -> Option<RouteKey> {
        let matched_route = self.table.attribute(request);
        self.raise_need(match matched_route {
            Err(Miss::NoRoute) => Need::UnknownRoute,
            Ok(found) if found.is_guess => Need::UnknownRoute,
            Ok(_) | Err(Miss::TooManyRoutes) => Need::Traffic,
        });
        let matched_route = matched_route.ok()?;
        // A match is tentative if the route has conditions that the log does not show. A 404 may
        // then mean that Kong found no route.
        let may_have_no_route = matched_route.is_tentative && request.status == Some(NOT_FOUND);
        let is_any_change_watched = !self.lookups.is_empty();
        if may_have_no_route && is_any_change_watched {
            self.keys_with_unclear_404.insert(matched_route.key);
        }
        Some(matched_route.key)
    }

    /// Whether a route for `target` spells out `segment`, the first segment of its path. For
    /// `/plugins/1`, the route `/plugins` does, and the catch-all `/` does not. This tells requests
    /// of clients from those to the Admin API, which may log to the same file.
    pub fn names_segment(&self, target: &[u8], segment: &str) -> bool {
        // The route that names it may not have been read yet.
        self.raise_need(Need::Traffic);
        self.table.names_segment(target, segment)
    }

    /// Finds the route that a label of the `prometheus` plugin names.
    pub fn find_by_label(&self, name_or_id: &str) -> Option<RouteKey> {
        let key = self.table.find_by_label(name_or_id);
        // Requests without a route have an empty label.
        let is_known = key.is_some() || name_or_id.is_empty();
        self.raise_need(if is_known {
            Need::Traffic
        } else {
            Need::UnknownLabel
        });
        key
    }

    /// Finds the route of a connection to the stream proxy.
    pub fn attribute_connection(&self, port: Option<u16>) -> Option<RouteKey> {
        let key = self.table.attribute_connection(port);
        self.raise_need(match key {
            Some(_) => Need::Traffic,
            None => Need::UnknownRoute,
        });
        key
    }

    pub fn has_grpc_routes(&self) -> bool {
        self.table.has_grpc_routes()
    }

    pub fn matches_by_host(&self) -> bool {
        self.table.matches_by_host()
    }

    /// The key of each group of routes, with the keys of its parts.
    pub fn list_groups(&self) -> Vec<(RouteKey, Vec<RouteKey>)> {
        self.table.list_shared_keys()
    }

    /// The routes of those `watches` that have been looked up, or the reason why their requests
    /// cannot be counted by route. Forgets all other watches.
    pub fn select(&mut self, watches: &RouteWatches) -> RouteSets {
        self.forget_ended_watches(watches);
        self.note_crowded_watches();
        let mut sets = RouteSets::new();
        for lookup in &mut self.lookups {
            let set = match &mut lookup.selection {
                Ok(selection) => Ok(selection.update(&self.table, &self.keys_with_unclear_404)),
                Err(cause) => Err(cause.clone()),
            };
            for watch in &lookup.watches {
                let own_set = if set.is_ok() && self.crowded_watches.contains(watch) {
                    Err("the access log cannot tell its routes from many others".to_owned())
                } else {
                    set.clone()
                };
                sets.insert(watch.clone(), own_set);
            }
        }
        sets
    }

    /// A watch whose selector has changed keeps its former routes until the next reading.
    fn forget_ended_watches(&mut self, watches: &RouteWatches) {
        for lookup in &mut self.lookups {
            lookup.watches.retain(|watch| watches.contains_key(watch));
        }
        self.lookups.retain(|lookup| !lookup.watches.is_empty());
        self.crowded_watches
            .retain(|watch| watches.contains_key(watch));
        if self.lookups.is_empty() {
            self.keys_with_unclear_404.clear();
        }
    }

    fn note_crowded_watches(&mut self) {
        let crowded = self.table.take_crowded_keys();
        for lookup in &self.lookups {
            if let Ok(selection) = &lookup.selection
                && crowded.iter().any(|key| selection.affects(*key))
            {
                self.crowded_watches.extend(lookup.watches.iter().cloned());
            }
        }
    }

    fn raise_need(&self, need: Need) {
        self.need.set(need.max(self.need.get()));
    }

    /// The most urgent reason to read the routes again, from requests or from `watches`.
    fn find_need(&self, watches: &RouteWatches) -> Need {
        let needs =
            watches.iter().map(
                |(watch, selector)| match self.find_lookup(watch, selector) {
                    Some(lookup) if lookup.selection.is_err() => Need::FailedWatch,
                    Some(_) => Need::Nothing,
                    None => Need::NewWatch,
                },
            );
        needs.fold(self.need.get(), Need::max)
    }

    /// Replaces the table, and the selections, which refer to it.
    fn replace_table(
        &mut self,
        table: RouteTable,
        watches: &RouteWatches,
        plugins: &PluginScopes,
    ) -> Outcome {
        // The old table holds the crowded keys, so collect them before it is replaced.
        self.note_crowded_watches();
        let former = std::mem::replace(&mut self.table, table);
        let outcome = if self.table.has_same_routes(&former) {
            Outcome::SameRoutes
        } else {
            Outcome::OtherRoutes
        };
        self.table.inherit_from(former);
        self.look_up(watches, plugins);
        outcome
    }

    fn find_lookup(&self, watch: &str, selector: &RouteSelector) -> Option<&Lookup> {
        self.lookups
            .iter()
            .find(|lookup| lookup.watches.contains(watch) && lookup.selector == *selector)
    }

    fn look_up(&mut self, watches: &RouteWatches, plugins: &PluginScopes) {
        self.lookups.clear();
        for (watch, selector) in watches {
            let mut lookups = self.lookups.iter_mut();
            if let Some(lookup) = lookups.find(|lookup| lookup.selector == *selector) {
                lookup.watches.insert(watch.clone());
            } else {
                let selection = Selection::new(&self.table, selector, plugins);
                self.add_lookup(watch, selector, Ok(selection));
            }
        }
    }

    /// Gives `cause` to the watches without routes. The others keep theirs.
    fn note_failure(&mut self, watches: &RouteWatches, cause: &str) {
        for (watch, selector) in watches {
            let has_routes = self
                .find_lookup(watch, selector)
                .is_some_and(|lookup| lookup.selection.is_ok());
            if !has_routes {
                self.add_lookup(watch, selector, Err(cause.to_owned()));
            }
        }
    }

    /// Replaces the former lookup of `watch`.
    fn add_lookup(
        &mut self,
        watch: &str,
        selector: &RouteSelector,
        selection: Result<Selection, String>,
    ) {
        for lookup in &mut self.lookups {
            lookup.watches.remove(watch);
        }
        self.lookups.push(Lookup {
            watches: BTreeSet::from([watch.to_owned()]),
            selector: selector.clone(),
            selection,
        });
    }
}
