//! Reads the entities of one workspace for the planner. Each read may be a request to the Admin API
//! of a busy Kong, so answers are cached, and only a few reads run at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::lock::Mutex;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, EntitySource, Query, stop_if};
use kctl_router::matching::route::MatchableRoute;
use serde_json::Value;

use super::catalog::ConfigCatalog;

/// The workers that answer lookups also serve clients.
pub const CONCURRENT_LOOKUPS: usize = 8;
/// A scan of routes stops when it has so many to choose from.
pub const MAX_SCANNED_ROUTES: usize = 50;

/// The JSON of an entity, or `None` if Kong has no such entity.
type CachedEntity = Arc<Cached<Option<Value>>>;

pub struct Lookup<'a> {
    pub source: &'a dyn EntitySource,
    /// All plugin configurations, which were read beforehand.
    pub catalog: &'a ConfigCatalog,
    /// By the arguments of [`Self::get`].
    entities: Mutex<BTreeMap<(EntityKind, String), CachedEntity>>,
    first_routes: Cached<Vec<MatchableRoute>>,
}

impl<'a> Lookup<'a> {
    pub fn new(source: &'a dyn EntitySource, catalog: &'a ConfigCatalog) -> Self {
        Self {
            source,
            catalog,
            entities: Mutex::default(),
            first_routes: Cached::default(),
        }
    }

    /// Finds an entity by its id, its username or its key.
    pub async fn get(&self, kind: EntityKind, key: &str) -> Result<Option<Value>, Failure> {
        // The map is unlocked before the read, so that other entities can be read meanwhile.
        let entity = {
            let mut entities = self.entities.lock().await;
            entities.entry((kind, key.to_owned())).or_default().clone()
        };
        entity.get_or_read(self.source.get(kind, key)).await
    }

    /// The first [`MAX_SCANNED_ROUTES`] HTTP routes of the workspace.
    pub async fn list_first_routes(&self) -> Result<Vec<MatchableRoute>, Failure> {
        let any_route = |_: &MatchableRoute| true;
        // The scan is lazy: it runs only if nothing is cached.
        let scan = self.scan_routes(Query::FirstRoutes, &any_route);
        self.first_routes.get_or_read(scan).await
    }

    /// The first [`MAX_SCANNED_ROUTES`] wanted HTTP routes of `query`. They are not cached.
    pub async fn scan_routes(
        &self,
        query: Query<'_>,
        is_wanted: &(dyn Fn(&MatchableRoute) -> bool + Sync),
    ) -> Result<Vec<MatchableRoute>, Failure> {
        let mut routes = Vec::new();
        let mut collect = |row| {
            let route = MatchableRoute::for_rehearsal(row);
            if route.is_http() && is_wanted(&route) {
                routes.push(route);
            }
            stop_if(routes.len() == MAX_SCANNED_ROUTES)
        };
        self.source.scan(query, &mut collect).await?;
        Ok(routes)
    }
}

/// A value that is read once. Its lock makes concurrent callers wait for the first one's answer.
#[derive(Default)]
struct Cached<T>(Mutex<Option<T>>);

impl<T: Clone> Cached<T> {
    async fn get_or_read(
        &self,
        read: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut cached = self.0.lock().await;
        if let Some(value) = &*cached {
            return Ok(value.clone());
        }
        let value = read.await?;
        *cached = Some(value.clone());
        Ok(value)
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
