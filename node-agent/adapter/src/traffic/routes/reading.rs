//! Reads Kong's routes, and the plugin configurations of the changes in progress, when the
//! `schedule` says so. The lock on the routes is never held while Kong is asked.
//!
//! A reading has two purposes:
//!
//! - Requests need `table`, which has all routes, to be counted by route.
//! - For each change in progress, the leader sends a watch, whose selector says which plugin
//!   configurations change. `affected` keeps the routes of each watch, or why they are unknown.
//!
//! `prepared` has Kong's settings, as `kong prepare` wrote them to `.kong_env`.

use std::fs;
use std::time::Duration;

use kctl_conf_editor::dialect::KongVersion;
use kctl_host::blocking::run_blocking;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::installation;
use kctl_kong::logs::{access_log, log_file};
use kctl_protocol::codes::Code;
use kctl_protocol::routes::RouteWatches;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_router::entities::{EntityKind, EntitySource};
use kctl_router::route_table::{PluginScopes, RouteInventory, RouteTable, Router};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Routes;
use super::schedule::{ReadingOutcome, ReadingReason};
use crate::entities::{declarative_file_path, read_stored_entities};
use crate::node::KongNode;
use crate::traffic::listeners::{StreamListeners, has_proxy};

/// A node whose last request is older than this counts as idle when the agent starts.
const RECENT_TRAFFIC: Duration = Duration::from_mins(1);

/// Changes with the configuration of a node without a database.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConfigVersion {
    /// The hash that the Admin API reports.
    Hash(String),
    /// Of a data plane without an Admin API: the version of its cached configuration.
    Cache(config_cache::CacheVersion),
    /// Of any other node: a hash of the metadata of its declarative file, or else of `.kong_env`.
    Files(u64),
}

/// Reads the routes at the agent's start, if the access log has recent requests that need them.
pub async fn read_if_log_is_recent(node: &KongNode, routes: &Mutex<Routes>) {
    if find_age_of_last_request(node).is_some_and(|age| age < RECENT_TRAFFIC) {
        routes.lock().add_reason_to_read(ReadingReason::Traffic);
        read_if_due(node, routes, &RouteWatches::new()).await;
    }
}

/// The time since an access log was last written; `None` if all are empty or cannot be found.
fn find_age_of_last_request(node: &KongNode) -> Option<Duration> {
    let prefix = node.prefix();
    let prepared = node.read_prepared_cached().ok()?;
    let master = node.running_processes().ok()?.master.pid;
    let setting = |key: &str| prepared.get(key);
    let mut logs = vec![access_log::choose(prefix, &prepared)];
    if StreamListeners::of(setting).is_some() {
        let is_readable = |_: &str| true;
        logs.push(access_log::choose_stream_log(prefix, setting, is_readable));
    }
    let ages = logs.into_iter().flatten().filter_map(|log| {
        let metadata = fs::metadata(log_file::locate_for(master, prefix, &log.name)).ok()?;
        let age = metadata.modified().ok()?.elapsed().unwrap_or_default();
        (metadata.len() > 0).then_some(age)
    });
    ages.min()
}

pub async fn read_if_due(node: &KongNode, routes: &Mutex<Routes>, watches: &RouteWatches) {
    let reason = routes.lock().find_most_urgent_reason(watches);
    if !routes.lock().schedule.is_due(reason, Instant::now()) {
        return;
    }
    let Ok(prepared) = node.read_prepared_cached() else {
        let obstacle = "Kong's settings cannot be read";
        routes.lock().affected.note_failure(watches, obstacle);
        return;
    };
    // This Kong serves no clients, so an empty table is the complete answer.
    if !has_proxy(&prepared) {
        let no_routes = RouteTable::default();
        let no_plugins = PluginScopes::default();
        routes.lock().replace_table(no_routes, watches, &no_plugins);
        return;
    }
    // The reading stays due, so it follows as soon as the obstacle is gone.
    if let Some(obstacle) = find_obstacle(node, &prepared) {
        routes.lock().affected.note_failure(watches, obstacle);
        return;
    }

    let result = read(node, &prepared, routes, watches, reason).await;
    let mut routes = routes.lock();
    let outcome = result.unwrap_or_else(|failure| {
        tracing::debug!("cannot read Kong's routes: {}", failure.message);
        let cause = describe_briefly(failure);
        routes.affected.note_failure(watches, &cause);
        ReadingOutcome::Failed
    });
    routes.reason_from_requests = ReadingReason::Nothing;
    routes.schedule.record(reason, outcome, Instant::now());
}

fn find_obstacle(node: &KongNode, prepared: &KongEnv) -> Option<&'static str> {
    if prepared.dialect.version < KongVersion::new(1, 0, 0) {
        Some("Kong is older than 1.0")
    } else if node.running_processes().is_err() {
        Some("Kong is not running")
    } else if node.database_outage.ongoing().is_some() {
        Some("Kong cannot reach its database")
    } else {
        None
    }
}

async fn read(
    node: &KongNode,
    prepared: &KongEnv,
    routes: &Mutex<Routes>,
    watches: &RouteWatches,
    reason: ReadingReason,
) -> Result<ReadingOutcome, Failure> {
    // The version comes first, so that a change during the reading causes another one.
    let version = read_config_version(node, prepared).await;
    let is_unchanged = version.is_some() && version == routes.lock().version;
    if is_unchanged && reason.accepts_same_version() {
        return Ok(ReadingOutcome::SameVersion);
    }

    let kong_version = prepared.dialect.version.major_minor();
    let router = Router::of(kong_version, |key| prepared.get(key));
    let outcome = if let Some(api) = node.admin_api(prepared) {
        read_table(&api.open_workspaces().await?, router, routes, watches).await?
    } else {
        let kinds = vec![
            EntityKind::Services,
            EntityKind::Routes,
            EntityKind::Plugins,
        ];
        let workspaces = read_stored_entities(node, prepared, kinds).await?;
        read_table(&workspaces, router, routes, watches).await?
    };
    // After `Skipped`, the old table stays, and so does its version.
    if outcome != ReadingOutcome::Skipped {
        routes.lock().version = version;
    }
    Ok(outcome)
}

/// Replaces the table, or returns `Skipped` if neither requests nor watches need a new one. Reads
/// plugins and routes together, because their ids may change with a reload.
async fn read_table(
    workspaces: &[impl EntitySource],
    router: Router,
    routes: &Mutex<Routes>,
    watches: &RouteWatches,
) -> Result<ReadingOutcome, Failure> {
    let plugins = PluginScopes::read(workspaces, watches).await?;
    let requests_need_table = routes.lock().reason_from_requests != ReadingReason::Nothing;
    let mut selectors = watches.values();
    if !requests_need_table && selectors.all(|selector| plugins.selects_nothing(selector)) {
        let routes = &mut *routes.lock();
        routes.affected.look_up(watches, &routes.table, &plugins);
        return Ok(ReadingOutcome::Skipped);
    }

    let inventory = RouteInventory::read(workspaces, router).await?;
    let row_count = inventory.row_count() + plugins.row_count();
    let table = run_blocking(move || Ok(RouteTable::new(inventory))).await?;
    let mut routes = routes.lock();
    routes.schedule.row_count = row_count;
    Ok(routes.replace_table(table, watches, &plugins))
}

impl Routes {
    /// Considers the reasons of both the requests and the `watches`.
    fn find_most_urgent_reason(&self, watches: &RouteWatches) -> ReadingReason {
        let reasons = watches
            .iter()
            .map(|(watch, selector)| self.affected.reason_to_read(watch, selector));
        reasons.fold(self.reason_from_requests, ReadingReason::max)
    }

    fn replace_table(
        &mut self,
        table: RouteTable,
        watches: &RouteWatches,
        plugins: &PluginScopes,
    ) -> ReadingOutcome {
        let mut former = std::mem::replace(&mut self.table, table);
        // A table remembers the routes of requests that fitted too many of them to be counted.
        // Before the old table goes, mark the watches of these routes as ambiguous.
        self.affected.collect_ambiguous(&mut former);
        let outcome = if self.table.has_same_routes(&former) {
            ReadingOutcome::SameRoutes
        } else {
            ReadingOutcome::OtherRoutes
        };
        // Reuse the compiled patterns, and keep the keys under which requests were counted.
        self.table.inherit_from(former);
        self.affected.look_up(watches, &self.table, plugins);
        outcome
    }
}

/// `None` if only reading the routes shows whether they have changed.
async fn read_config_version(node: &KongNode, prepared: &KongEnv) -> Option<ConfigVersion> {
    match (prepared.home(), node.admin_api(prepared)) {
        (ConfigHome::Database, _) => None,
        (_, Some(api)) => Some(ConfigVersion::Hash(api.configuration_hash().await.ok()??)),
        (ConfigHome::DataPlane, None) => {
            config_cache::read_version(node.prefix(), prepared).map(ConfigVersion::Cache)
        }
        (ConfigHome::File | ConfigHome::Posted, None) => {
            let settings = KongEnv::path(node.prefix(), &prepared.dialect);
            let file = declarative_file_path(node, prepared).unwrap_or(settings);
            Some(ConfigVersion::Files(installation::stamp([file])))
        }
    }
}

/// Keeps the message of two common failures. Others are long, and differ from node to node.
fn describe_briefly(failure: Failure) -> String {
    match failure.code {
        Code::NO_ADMIN_API | Code::DATABASE_UNREACHABLE => failure.message,
        code => format!("reading Kong's routes failed with {code}"),
    }
}
