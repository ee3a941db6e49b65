//! Reads single entities from the source, each only once, and finds the routes of a configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::lock::Mutex;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kctl_kong_config::Scope;
use kctl_shared::spec::Failure;
use serde_json::Value;

use super::catalog::{Catalog, Config};
use super::gaps::Reason;
use super::places;
use crate::entities::row;
use crate::entities::{Kind, Query, Source, stop_if};
use crate::matching::route::Route;

/// The workers that answer lookups also serve clients.
const CONCURRENT_LOOKUPS: usize = 8;
/// A search for one route stops when it has so many to choose from.
const MAX_CANDIDATES: usize = 50;

/// Empty until the source has answered. Its lock makes concurrent readers wait for that answer.
type Slot<T> = Arc<Mutex<Option<T>>>;
type Rows = BTreeMap<(Kind, String), Slot<Option<Value>>>;

pub struct Lookup<'a> {
    pub source: &'a dyn Source,
    pub catalog: &'a Catalog,
    rows: Mutex<Rows>,
    first_routes: Slot<Vec<Route>>,
}

impl<'a> Lookup<'a> {
    pub fn new(source: &'a dyn Source, catalog: &'a Catalog) -> Self {
        Self {
            source,
            catalog,
            rows: Mutex::default(),
            first_routes: Slot::default(),
        }
    }

    pub async fn get(&self, kind: Kind, key: &str) -> Result<Option<Value>, Failure> {
        let slot = self
            .rows
            .lock()
            .await
            .entry((kind, key.to_owned()))
            .or_default()
            .clone();
        let mut answer = slot.lock().await;
        if answer.is_none() {
            *answer = Some(self.source.get(kind, key).await?);
        }
        Ok(answer.clone().flatten())
    }

    /// Finds the routes within `place` on which Kong uses `config`: one for each set of other
    /// plugins, the best first. Without a route, it returns the reason.
    pub async fn find_routes(
        &self,
        config: &Config,
        place: &Scope,
    ) -> Result<Result<Vec<Route>, Reason>, Failure> {
        if let Some(id) = &config.scope.consumer
            && self.get(Kind::Consumers, id).await?.is_none()
        {
            return Ok(Err(Reason::NoConsumer));
        }
        let mut routes = self.list_candidates(config, place).await?;
        routes.sort_by_cached_key(|route| {
            places::has_other_auth(config, &self.catalog.plugins_at(&route.scope()))
        });

        let mut reason = Reason::NoRoute;
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        for route in routes {
            let plugins = self.catalog.plugins_at(&route.scope());
            if seen.contains(&plugins) {
                continue;
            }
            match self.find_obstacle(&route).await? {
                Some(obstacle) => reason = obstacle,
                None => {
                    seen.insert(plugins);
                    found.push(route);
                }
            }
        }
        Ok(if found.is_empty() {
            Err(reason)
        } else {
            Ok(found)
        })
    }

    /// Tells why no HTTP request can pass through `route`.
    pub async fn find_obstacle(&self, route: &Route) -> Result<Option<Reason>, Failure> {
        if !route.is_http() {
            return Ok(Some(Reason::NotHttp));
        }
        let Some(id) = row::parent(&route.row, "service") else {
            return Ok(None);
        };
        let Some(service) = self.get(Kind::Services, id).await? else {
            return Ok(Some(Reason::NoRoute));
        };
        if service["enabled"] == false {
            return Ok(Some(Reason::ServiceDisabled));
        }
        let protocol = service["url"].as_str().or(service["protocol"].as_str());
        let is_http = protocol.is_none_or(|text| text.starts_with("http"));
        Ok((!is_http).then_some(Reason::NotHttp))
    }

    async fn list_candidates(&self, config: &Config, place: &Scope) -> Result<Vec<Route>, Failure> {
        let uses_config = |route: &Route| self.catalog.is_effective(config, &route.scope());
        if let Some(id) = &place.route {
            let route = self.get(Kind::Routes, id).await?.map(Route::new);
            return Ok(route.into_iter().filter(uses_config).collect());
        }
        if let Some(id) = &place.service {
            return self
                .scan_routes(Query::RoutesOfService(id), &uses_config)
                .await;
        }

        let mut routes = self.list_first_routes().await?;
        let has_more = routes.len() == MAX_CANDIDATES;
        routes.retain(uses_config);
        if routes.is_empty() && has_more {
            return self
                .scan_routes(Query::All(Kind::Routes), &uses_config)
                .await;
        }
        Ok(routes)
    }

    /// The configurations of all consumers can share these routes.
    async fn list_first_routes(&self) -> Result<Vec<Route>, Failure> {
        let mut routes = self.first_routes.lock().await;
        if routes.is_none() {
            *routes = Some(self.scan_routes(Query::FirstRoutes, &|_| true).await?);
        }
        Ok(routes.clone().unwrap_or_default())
    }

    async fn scan_routes(
        &self,
        query: Query<'_>,
        is_wanted: &(dyn Fn(&Route) -> bool + Sync),
    ) -> Result<Vec<Route>, Failure> {
        let mut routes = Vec::new();
        let mut collect = |row| {
            let route = Route::new(row);
            if route.is_http() && is_wanted(&route) {
                routes.push(route);
            }
            stop_if(routes.len() == MAX_CANDIDATES)
        };
        self.source.scan(query, &mut collect).await?;
        Ok(routes)
    }
}

/// Runs a few lookups at a time, and returns their results in order.
pub async fn concurrently<T>(
    lookups: Vec<impl Future<Output = Result<T, Failure>>>,
) -> Result<Vec<T>, Failure> {
    stream::iter(lookups)
        .buffered(CONCURRENT_LOOKUPS)
        .try_collect()
        .await
}
