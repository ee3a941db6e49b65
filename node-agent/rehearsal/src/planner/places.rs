//! Ranks the *places* in which to look for the route of a sample. A place is a route, a service or
//! the whole gateway. The catalog alone decides, so this costs no lookups.

use std::collections::BTreeSet;

use kctl_kong_config::Scope;

use super::catalog::{Catalog, Config};
use super::{MAX_SAMPLES, bundled};

/// Places that look alike can still differ: a route's service may be disabled, or have plugins.
const MAX_ALIKE: usize = 8;

#[derive(Clone, Copy)]
pub struct Place<'a> {
    pub config: &'a Config,
    pub scope: &'a Scope,
}

/// Lists the places for a group of equal configurations: one for each set of other plugins, and
/// then a few more.
pub fn rank<'a>(catalog: &'a Catalog, group: &[&'a Config]) -> Vec<Place<'a>> {
    let mut places: Vec<Place> = group
        .iter()
        .map(|&config| Place {
            config,
            scope: &config.scope,
        })
        .collect();
    if let &[config] = group
        && config.scope.is_global()
    {
        let narrower = catalog
            .scopes()
            .filter(|scope| scope.route.is_some() || scope.service.is_some());
        places.extend(
            narrower
                .filter(|scope| catalog.is_effective(config, scope))
                .map(|scope| Place { config, scope }),
        );
    }

    let mut seen = BTreeSet::new();
    let (mut distinct, alike): (Vec<Place>, Vec<Place>) = places
        .into_iter()
        .partition(|place| seen.insert(catalog.plugins_at(place.scope)));
    distinct
        .sort_by_cached_key(|place| has_other_auth(place.config, &catalog.plugins_at(place.scope)));
    distinct.truncate(MAX_SAMPLES);
    distinct.extend(alike.into_iter().take(MAX_ALIKE));
    distinct
}

/// Whether another of a route's plugins probably rejects a generated request.
pub fn has_other_auth(config: &Config, plugins: &BTreeSet<&str>) -> bool {
    plugins
        .iter()
        .any(|plugin| *plugin != config.plugin && bundled::demands_credentials(plugin))
}
