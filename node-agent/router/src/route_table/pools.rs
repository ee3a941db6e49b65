//! Divides the routes of a change into [`Pool`]s: routes that run the same code, so that the report
//! can also sum their responses. Each route is in two pools:
//!
//! - That of all routes to which the same configuration of the changed plugin applies.
//! - Within it, that of the routes that also have the same other plugins.
//!
//! A pool's key derives from the keys of its routes, so it is the same on every node. If a route's
//! two pools have the same routes, they get the same key and are one pool.
//!
//! Where a log cannot tell several routes apart, their requests are counted under a shared key.
//! Such keys are members of pools too, and also form [further pools] with each of their routes.
//!
//! [further pools]: Pools::add_to_candidate_pools

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::{Pool, RouteKey, RouteProtocol, RouteSet};

use super::effects::{Attachment, Effect, Effects};
use super::inventory::Entry;
use super::keys::combine;
use crate::entities::row;

/// Arbitrary pool keys for a route that the change does not affect. They differ from those of real
/// pools, so a shared key that also counts such a route gets a pool of its own.
const UNAFFECTED: Membership = Membership {
    by_config: 1,
    by_plugins: 1,
};

#[derive(Debug, Default)]
pub(super) struct Pools {
    /// The pools of each affected route, and of each shared key.
    memberships: BTreeMap<RouteKey, Membership>,
    /// The names of the pools that have all routes of a configuration.
    names: BTreeMap<RouteKey, String>,
    /// The first member of each pool, by the pool's key.
    first_members: BTreeMap<RouteKey, RouteKey>,
}

/// The keys of a member's two pools.
#[derive(Clone, Copy, Debug)]
struct Membership {
    by_config: RouteKey,
    by_plugins: RouteKey,
}

/// Identifies the configuration that applies to a route.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Config {
    workspace: usize,
    protocol: RouteProtocol,
    /// Whether it affects all requests of the route, or only some.
    effect: Effect,
    /// What it is attached to, such as `service shop`. This names its pool.
    place: String,
}

impl Config {
    fn find(route: &Entry, effects: &Effects<'_>) -> Option<Self> {
        let (effect, attachment) = effects.on_route(route)?;
        let place = match (attachment, &route.service) {
            (Attachment::Global, _) => "its routes".to_owned(),
            (Attachment::Service, Some(service)) => format!("service {}", service.label()),
            _ => format!("route {}", route.identity.label()),
        };
        Some(Self {
            workspace: route.workspace,
            protocol: route.protocol,
            effect,
            place,
        })
    }
}

impl Pools {
    pub fn new<'a>(routes: &'a [Entry], effects: &Effects<'a>) -> Self {
        let mut configs: BTreeMap<Config, BTreeMap<_, Vec<RouteKey>>> = BTreeMap::new();
        for route in routes {
            if let Some(config) = Config::find(route, effects) {
                let by_plugins = configs.entry(config).or_default();
                by_plugins
                    .entry(effects.list_plugins(route))
                    .or_default()
                    .push(route.key);
            }
        }

        let mut pools = Self::default();
        for (config, routes_by_plugins) in configs {
            let by_config = derive_key(routes_by_plugins.values().flatten());
            pools.names.insert(by_config, row::printable(&config.place));
            for keys in routes_by_plugins.values() {
                let membership = Membership {
                    by_config,
                    by_plugins: derive_key(keys),
                };
                pools
                    .memberships
                    .extend(keys.iter().map(|key| (*key, membership)));
            }
        }
        pools
    }

    /// Chooses the pools of the shared `key`: those of `routes`, the keys that it stands for. If
    /// these are in different pools, its counts prove nothing about any one, so it gets a new pool.
    pub fn assign_shared_key(&mut self, key: RouteKey, routes: &[RouteKey]) {
        let memberships = routes
            .iter()
            .map(|route| self.memberships.get(route).unwrap_or(&UNAFFECTED));
        let (by_config, by_plugins): (BTreeSet<_>, BTreeSet<_>) = memberships
            .map(|pools| (pools.by_config, pools.by_plugins))
            .unzip();
        let membership = Membership {
            by_config: choose_common_pool(&by_config),
            by_plugins: choose_common_pool(&by_plugins),
        };
        self.memberships.insert(key, membership);
    }

    /// Adds `key`, which already has its label in `set.members`, to its pools in `set`.
    pub fn add_member(&mut self, set: &mut RouteSet, key: RouteKey) {
        let Some(&membership) = self.memberships.get(&key) else {
            return;
        };
        for pool_key in BTreeSet::from([membership.by_config, membership.by_plugins]) {
            // A pool enters `set` only with its second member.
            let first = *self.first_members.entry(pool_key).or_insert(key);
            if first == key {
                continue;
            }
            let pool = set.pools.entry(pool_key).or_insert_with(|| Pool {
                name: match self.names.get(&pool_key) {
                    Some(name) => name.clone(),
                    None => format!("routes like {}", set.members[&first].name),
                },
                members: vec![first],
            });
            pool.members.push(key);
            // `is_pooled` lets requests on one route count as a test of the others. That holds only
            // for routes with all the same plugins.
            if pool_key == membership.by_plugins {
                for member in [first, key] {
                    let label = set.members.entry(member);
                    label.and_modify(|label| label.is_pooled = true);
                }
            }
        }
    }

    /// Gives the requests under the shared `key` a past to be compared with.
    ///
    /// For example, the log tells `orders` from `shop` only for successful requests. Failures count
    /// under "orders or shop", which has no earlier traffic. So one further pool sums them with
    /// `orders`, and another with `shop`.
    ///
    /// Each candidate for the requests gets such a pool: each of the key's `routes`, and the
    /// `by_config` pool of each.
    pub fn add_to_candidate_pools(&self, set: &mut RouteSet, key: RouteKey, routes: &[RouteKey]) {
        let config_pool_of = |member: &RouteKey| Some(self.memberships.get(member)?.by_config);
        // `add_member` has already put `key` into the pool of its own configuration.
        let other_config_pools: BTreeSet<RouteKey> = routes
            .iter()
            .filter_map(config_pool_of)
            .filter(|pool| Some(*pool) != config_pool_of(&key))
            .collect();
        for candidate in routes.iter().chain(&other_config_pools) {
            let further_pool_key = Pool::flip_candidate_key(*candidate);
            if let Some(pool) = set.pools.get_mut(&further_pool_key) {
                pool.members.push(key);
            } else if let Some(mut pool) = start_candidate_pool(set, *candidate) {
                pool.members.push(key);
                set.pools.insert(further_pool_key, pool);
            }
        }
    }
}

/// A pool with the route `key`, or a copy of the pool `key`; `None` if `set` has neither.
fn start_candidate_pool(set: &RouteSet, key: RouteKey) -> Option<Pool> {
    match set.members.get(&key) {
        Some(label) => Some(Pool {
            name: format!("route {}", label.name),
            members: vec![key],
        }),
        None => set.pools.get(&key).cloned(),
    }
}

fn derive_key<'a>(routes: impl IntoIterator<Item = &'a RouteKey>) -> RouteKey {
    // The sum itself is the shared key of these routes, if they have one. Rotate it to get a key
    // that differs from that.
    let sum_of_keys = combine(routes);
    sum_of_keys.rotate_left(1)
}

/// The key of the pool for requests that may belong to any of `pools`.
fn choose_common_pool(pools: &BTreeSet<RouteKey>) -> RouteKey {
    match pools.first() {
        Some(only) if pools.len() == 1 => *only,
        _ => derive_key(pools),
    }
}
