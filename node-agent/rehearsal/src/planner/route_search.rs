//! Finds routes on which a request would run one plugin configuration. The search covers one scope:
//! a route, the routes of a service, or all routes.

use std::collections::BTreeSet;

use kctl_kong_config::Scope;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, Query, row};
use kctl_router::matching::route::MatchableRoute;

use super::catalog::{ConfigCatalog, ConfigRole, RehearsedConfig};
use super::gaps::GapReason;
use super::lookup::{Lookup, MAX_SCANNED_ROUTES};
use super::places::AnonymousAccess;

pub enum Found {
    /// At least one route. Those that need no credentials come first.
    Routes(Vec<MatchableRoute>),
    /// Why the configuration cannot be rehearsed.
    Nothing(GapReason),
}

/// Finds the routes in `scope` on which Kong uses `config`. Routes with the same set of plugins
/// would test the same thing, so it returns only one of them.
pub async fn find(
    lookup: &Lookup<'_>,
    config: &RehearsedConfig,
    scope: &Scope,
) -> Result<Found, Failure> {
    if lacks_consumer(lookup, config).await? {
        return Ok(Found::Nothing(GapReason::NoConsumer));
    }
    let mut candidates = list_candidates(lookup, config, scope).await?;
    // Routes that need no credentials sort first.
    candidates
        .sort_by_cached_key(|route| AnonymousAccess::guess(lookup.catalog, config, &route.scope()));

    let mut routes = Vec::new();
    let mut covered_plugin_sets = BTreeSet::new();
    // The reason to report if there is no candidate at all. A new release then has no route to run
    // on, and any other change alters nothing that Kong uses.
    let mut gap_reason = match config.role {
        ConfigRole::Upgraded => GapReason::NoRoute,
        _ => GapReason::NoEffect,
    };
    for route in candidates {
        let plugins = lookup.catalog.plugins_at(&route.scope());
        if covered_plugin_sets.contains(&plugins) {
            continue;
        }
        if let Some(obstacle) = find_obstacle(lookup, &route).await? {
            gap_reason = obstacle;
            continue;
        }
        covered_plugin_sets.insert(plugins);
        routes.push(route);
    }
    if routes.is_empty() {
        return Ok(Found::Nothing(gap_reason));
    }
    Ok(Found::Routes(routes))
}

/// Lists some routes on which `config` has an effect, also with equal sets of plugins. They may
/// have an [obstacle](find_obstacle).
pub async fn list_affected(
    lookup: &Lookup<'_>,
    config: &RehearsedConfig,
) -> Result<Vec<MatchableRoute>, Failure> {
    if lacks_consumer(lookup, config).await? {
        return Ok(Vec::new());
    }
    list_candidates(lookup, config, &config.scope).await
}

async fn lacks_consumer(lookup: &Lookup<'_>, config: &RehearsedConfig) -> Result<bool, Failure> {
    match &config.scope.consumer {
        Some(id) => Ok(lookup.get(EntityKind::Consumers, id).await?.is_none()),
        None => Ok(false),
    }
}

/// Tells why no HTTP request can pass through `route`; `None` if one can.
pub async fn find_obstacle(
    lookup: &Lookup<'_>,
    route: &MatchableRoute,
) -> Result<Option<GapReason>, Failure> {
    if !route.is_http() {
        return Ok(Some(GapReason::NotHttp));
    }
    let Some(service_id) = row::parent(&route.row, "service") else {
        // Kong runs the plugins of a route without a service too.
        return Ok(None);
    };
    let Some(service) = lookup.get(EntityKind::Services, service_id).await? else {
        return Ok(Some(GapReason::NoRoute));
    };
    if !row::is_enabled(&service) {
        return Ok(Some(GapReason::ServiceDisabled));
    }
    // A declarative file may give the protocol as part of a URL, or leave it at HTTP.
    let protocol = service["url"].as_str().or(service["protocol"].as_str());
    if protocol.is_some_and(|text| !text.starts_with("http") && !text.starts_with("grpc")) {
        return Ok(Some(GapReason::NotHttp));
    }
    Ok(None)
}

/// The id and the username of the consumer of `config`, if some auth plugin has them in its field
/// `anonymous`. Requests then reach `config` only on the routes of such a plugin.
async fn list_anonymous_keys(
    lookup: &Lookup<'_>,
    config: &RehearsedConfig,
) -> Result<Vec<String>, Failure> {
    let Some(id) = &config.scope.consumer else {
        return Ok(Vec::new());
    };
    let consumer = lookup
        .get(EntityKind::Consumers, id)
        .await?
        .unwrap_or_default();
    let keys = ["id", "username"].into_iter();
    Ok(keys
        .filter_map(|field| consumer[field].as_str())
        .filter(|key| lookup.catalog.has_anonymous(key))
        .map(str::to_owned)
        .collect())
}

/// Whether a plugin on `route` names one of `consumer_keys` in its field `anonymous`.
fn falls_back_to(
    catalog: &ConfigCatalog,
    route: &MatchableRoute,
    consumer_keys: &[String],
) -> bool {
    let mut configs = catalog.matching(&route.scope()).into_iter();
    configs.any(|config| {
        let anonymous = config.parse_fields()["anonymous"].take();
        consumer_keys.iter().any(|key| anonymous == **key)
    })
}

/// Lists some routes in `scope` on which `config` has an effect.
async fn list_candidates(
    lookup: &Lookup<'_>,
    config: &RehearsedConfig,
    scope: &Scope,
) -> Result<Vec<MatchableRoute>, Failure> {
    let anonymous_keys = list_anonymous_keys(lookup, config).await?;
    let uses_config = |route: &MatchableRoute| {
        lookup.catalog.has_effect(config, &route.scope())
            && (anonymous_keys.is_empty() || falls_back_to(lookup.catalog, route, &anonymous_keys))
    };
    if let Some(id) = &scope.route {
        let row = lookup.get(EntityKind::Routes, id).await?;
        let route = row.map(MatchableRoute::for_rehearsal).filter(uses_config);
        return Ok(Vec::from_iter(route));
    }
    if let Some(id) = &scope.service {
        return lookup
            .scan_routes(Query::RoutesOfService(id), &uses_config)
            .await;
    }

    // Any route will do. The first ones are cached, which spares each consumer's configuration a
    // scan of its own.
    let mut routes = lookup.list_first_routes().await?;
    let may_have_more = routes.len() == MAX_SCANNED_ROUTES;
    routes.retain(uses_config);
    if routes.is_empty() && may_have_more {
        return lookup
            .scan_routes(Query::All(EntityKind::Routes), &uses_config)
            .await;
    }
    Ok(routes)
}
