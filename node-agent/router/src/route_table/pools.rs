//! Divides the routes of a change into [`Pool`]s: by the configuration that applies to them, and
//! then by their other plugins.
//!
//! A pool's key derives from the keys of its routes, so it is the same on every node. It also makes
//! the two pools of a route one, if they have the same routes.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::{Pool, RouteKey, RouteProtocol, RouteSet};

use super::effects::{Attachment, Effect, Effects};
use super::inventory::Entry;
use super::keys::combine;
use crate::entities::row;

/// The pools of a route that the change does not affect.
const UNAFFECTED: Membership = Membership {
    by_config: 1,
    by_plugins: 1,
};

#[derive(Debug, Default)]
pub(super) struct Pools {
    /// For each affected route, and each key that stands for several routes.
    memberships: BTreeMap<RouteKey, Membership>,
    /// The names of the pools that have all routes of a configuration.
    names: BTreeMap<RouteKey, String>,
    /// A pool enters the set only with its second member.
    first_members: BTreeMap<RouteKey, RouteKey>,
}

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
    effect: Effect,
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

    /// Finds the pools of a `key` that counts the requests of several `parts`. If these are in
    /// different pools, the key proves nothing about any of them, so it gets other pools.
    pub fn define_shared_key(&mut self, key: RouteKey, parts: &[RouteKey]) {
        let memberships = parts
            .iter()
            .map(|part| self.memberships.get(part).unwrap_or(&UNAFFECTED));
        let (by_config, by_plugins): (BTreeSet<_>, BTreeSet<_>) = memberships
            .map(|part| (part.by_config, part.by_plugins))
            .unzip();
        let membership = Membership {
            by_config: mix(&by_config),
            by_plugins: mix(&by_plugins),
        };
        self.memberships.insert(key, membership);
    }

    /// Adds a member of `set` to its pools there.
    pub fn enrol(&mut self, set: &mut RouteSet, key: RouteKey) {
        let Some(&membership) = self.memberships.get(&key) else {
            return;
        };
        for pool in BTreeSet::from([membership.by_config, membership.by_plugins]) {
            let first = *self.first_members.entry(pool).or_insert(key);
            if first == key {
                continue;
            }
            let create = || {
                let name = match self.names.get(&pool) {
                    Some(name) => name.clone(),
                    None => format!("routes like {}", set.members[&first].name),
                };
                Pool {
                    name,
                    members: vec![first],
                }
            };
            let entry = set.pools.entry(pool).or_insert_with(create);
            entry.members.push(key);
            if pool == membership.by_plugins {
                for member in [first, key] {
                    set.members
                        .entry(member)
                        .and_modify(|label| label.is_pooled = true);
                }
            }
        }
    }

    /// Counts the requests of the shared `key` also with each of its `parts` that is in `set`, and
    /// with the pools of their configurations.
    pub fn enrol_with_candidates(&self, set: &mut RouteSet, key: RouteKey, parts: &[RouteKey]) {
        let find_config = |member: &RouteKey| Some(self.memberships.get(member)?.by_config);
        let other_configs: BTreeSet<RouteKey> = parts
            .iter()
            .filter_map(find_config)
            .filter(|config| Some(*config) != find_config(&key))
            .collect();
        for candidate in parts.iter().chain(&other_configs) {
            let pool_key = Pool::flip_candidate_key(*candidate);
            if let Some(pool) = set.pools.get_mut(&pool_key) {
                pool.members.push(key);
            } else if let Some(mut pool) = copy_as_pool(set, *candidate) {
                pool.members.push(key);
                set.pools.insert(pool_key, pool);
            }
        }
    }
}

/// `key` is that of a route or a pool.
fn copy_as_pool(set: &RouteSet, key: RouteKey) -> Option<Pool> {
    match set.members.get(&key) {
        Some(label) => Some(Pool {
            name: format!("route {}", label.name),
            members: vec![key],
        }),
        None => set.pools.get(&key).cloned(),
    }
}

fn derive_key<'a>(routes: impl IntoIterator<Item = &'a RouteKey>) -> RouteKey {
    // The plain sum may be the key that counts these routes if a log cannot tell them apart.
    combine(routes).rotate_left(1)
}

/// The key of the pool for requests that may belong to any of `pools`.
fn mix(pools: &BTreeSet<RouteKey>) -> RouteKey {
    match pools.first() {
        Some(only) if pools.len() == 1 => *only,
        _ => derive_key(pools),
    }
}
