//! Chooses where to look for routes on which a change of a plugin can be tested.
//!
//! The test should meet many different sets of other plugins. The [`ConfigCatalog`] of all configurations
//! is enough to choose, so that costs no request to Kong.

use std::collections::BTreeSet;

use kctl_kong_config::Scope;

use super::catalog::{ConfigCatalog, RehearsedConfig};
use super::{MAX_SAMPLES, bundled};

/// A place with the same set of plugins as an earlier one is useful only if the earlier place turns
/// out to have a disabled service, or a service with further plugins.
const MAX_FALLBACKS: usize = 8;

#[derive(Clone, Copy)]
pub struct ConfigPlace<'a> {
    pub config: &'a RehearsedConfig,
    /// Where to look: a route, a service or the whole gateway.
    pub scope: &'a Scope,
}

/// Whether a request without credentials gets to the tested plugin. The better case sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AnonymousAccess {
    Open,
    BehindOtherAuth,
}

impl AnonymousAccess {
    /// Guesses from the names of the other plugins that run in `scope`.
    pub fn guess(catalog: &ConfigCatalog, tested: &RehearsedConfig, scope: &Scope) -> Self {
        let mut other_plugins = catalog.plugins_at(scope);
        other_plugins.remove(tested.plugin.as_str());
        if other_plugins.into_iter().any(bundled::demands_credentials) {
            Self::BehindOtherAuth
        } else {
            Self::Open
        }
    }
}

/// Lists one place for each set of plugins that run together, and then a few fallbacks.
/// `equal_configs` configure one plugin with the same values, so any of them will do for a test.
pub fn rank<'a>(
    catalog: &'a ConfigCatalog,
    equal_configs: &[&'a RehearsedConfig],
) -> Vec<ConfigPlace<'a>> {
    let mut plugin_sets = BTreeSet::new();
    let mut places = Vec::new();
    let mut fallbacks = Vec::new();
    for place in list_places(catalog, equal_configs) {
        let is_new_set = plugin_sets.insert(catalog.plugins_at(place.scope));
        if is_new_set {
            places.push(place);
        } else if fallbacks.len() < MAX_FALLBACKS {
            fallbacks.push(place);
        }
    }
    // Open places go first, because their requests depend on no invented credential.
    places.sort_by_cached_key(|place| AnonymousAccess::guess(catalog, place.config, place.scope));
    places.truncate(MAX_SAMPLES);
    places.extend(fallbacks);
    places
}

fn list_places<'a>(
    catalog: &'a ConfigCatalog,
    equal_configs: &[&'a RehearsedConfig],
) -> Vec<ConfigPlace<'a>> {
    let mut places: Vec<ConfigPlace> = equal_configs
        .iter()
        .map(|&config| ConfigPlace {
            config,
            scope: &config.scope,
        })
        .collect();
    // A global configuration also meets the plugins of single routes and services.
    if let &[config] = equal_configs
        && config.scope.is_global()
    {
        let scopes = catalog
            .scopes()
            .filter(|scope| scope.route.is_some() || scope.service.is_some())
            .filter(|scope| catalog.has_effect(config, scope));
        places.extend(scopes.map(|scope| ConfigPlace { config, scope }));
    }
    places
}
