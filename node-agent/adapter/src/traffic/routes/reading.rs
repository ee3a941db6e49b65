//! Reads Kong's routes and the configurations of watched plugins, wherever the node keeps them.
//!
//! A *watch* asks for the routes that a change in progress affects. The result is a table that
//! finds the route of each logged request. `prepared` has the settings from `kong prepare`.
//!
//! A [`Need`] is a reason to read the routes again. It comes from requests, e.g. one that matched
//! no route, or from a new watch. `routes().need` holds only the need from requests.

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
use kctl_rehearsal::entities::{Kind, Source};
use kctl_router::route_table::{Inventory, PluginScopes, RouteTable, Router};
use tokio::time::Instant;

use super::Version;
use super::schedule::{Need, Outcome};
use crate::Kong;
use crate::traffic::listeners::{StreamListeners, has_proxy};

/// A node whose last request is older than this counts as idle when the agent starts.
const RECENT_TRAFFIC: Duration = Duration::from_secs(60);

impl Kong {
    pub(crate) async fn read_routes_if_log_is_recent(&self) {
        if self
            .find_age_of_last_request()
            .is_some_and(|age| age < RECENT_TRAFFIC)
        {
            self.traffic.routes().raise_need(Need::Traffic);
            let no_watches = RouteWatches::new();
            self.read_routes_if_due(&no_watches).await;
        }
    }

    /// The time since an access log was last written; `None` if all are empty or cannot be found.
    fn find_age_of_last_request(&self) -> Option<Duration> {
        let prepared = self.read_prepared_cached().ok()?;
        let master = self.running_processes().ok()?.master.pid;
        let mut logs = vec![access_log::choose(self.prefix(), &prepared)];
        if StreamListeners::of(|key| prepared.get(key)).is_some() {
            logs.push(access_log::choose_stream_log(
                self.prefix(),
                |key| prepared.get(key),
                |_| true,
            ));
        }
        let ages = logs.into_iter().flatten().filter_map(|log| {
            let metadata =
                fs::metadata(log_file::locate_for(master, self.prefix(), &log.name)).ok()?;
            let age = metadata.modified().ok()?.elapsed().unwrap_or_default();
            (metadata.len() > 0).then_some(age)
        });
        ages.min()
    }

    pub(crate) async fn read_routes_if_due(&self, watches: &RouteWatches) {
        let need = self.traffic.routes().find_need(watches);
        if !self.traffic.routes().schedule.is_due(need, Instant::now()) {
            return;
        }
        let Ok(prepared) = self.read_prepared_cached() else {
            let obstacle = "Kong's settings cannot be read";
            self.traffic.routes().note_failure(watches, obstacle);
            return;
        };
        // This Kong serves no clients, so an empty table is the complete answer.
        if !has_proxy(&prepared) {
            self.traffic.routes().replace_table(
                RouteTable::default(),
                watches,
                &PluginScopes::default(),
            );
            return;
        }
        // The reading stays due, so it follows as soon as the obstacle is gone.
        if let Some(obstacle) = self.find_obstacle_to_routes(&prepared) {
            self.traffic.routes().note_failure(watches, obstacle);
            return;
        }

        let result = self.read_routes(&prepared, watches, need).await;
        let mut routes = self.traffic.routes();
        let outcome = result.unwrap_or_else(|failure| {
            tracing::debug!("cannot read Kong's routes: {}", failure.message);
            routes.note_failure(watches, &describe_briefly(failure));
            Outcome::Failed
        });
        routes.need.set(Need::Nothing);
        routes.schedule.record(need, outcome, Instant::now());
    }

    fn find_obstacle_to_routes(&self, prepared: &KongEnv) -> Option<&'static str> {
        if prepared.dialect.version < KongVersion::new(1, 0, 0) {
            Some("Kong is older than 1.0")
        } else if self.running_processes().is_err() {
            Some("Kong is not running")
        } else if self.runtime.database_outage().ongoing().is_some() {
            Some("Kong cannot reach its database")
        } else {
            None
        }
    }

    async fn read_routes(
        &self,
        prepared: &KongEnv,
        watches: &RouteWatches,
        need: Need,
    ) -> Result<Outcome, Failure> {
        // The version comes first, so that a change during the reading causes another one.
        let version = self.read_config_version(prepared).await;
        let is_unchanged = version.is_some() && version == self.traffic.routes().version;
        if is_unchanged && need.accepts_same_version() {
            return Ok(Outcome::SameVersion);
        }

        let router = Router::of(prepared.dialect.version.major_minor(), |key| {
            prepared.get(key)
        });
        let outcome = if let Some(api) = self.admin_api(prepared) {
            self.read_table(&api.open_workspaces().await?, router, watches)
                .await?
        } else {
            let kinds = vec![Kind::Services, Kind::Routes, Kind::Plugins];
            let workspaces = self.read_stored_entities(prepared, kinds).await?;
            self.read_table(&workspaces, router, watches).await?
        };
        // `Skipped` means that nobody needed a new table. The old one stays, with its version.
        if outcome != Outcome::Skipped {
            self.traffic.routes().version = version;
        }
        Ok(outcome)
    }

    /// Reads plugins and routes together, because ids may not outlast a reload.
    async fn read_table(
        &self,
        workspaces: &[impl Source],
        router: Router,
        watches: &RouteWatches,
    ) -> Result<Outcome, Failure> {
        let plugins = PluginScopes::read(workspaces, watches).await?;
        // Unless requests call for a new table, only a watch that selects something needs one.
        let need_from_requests = self.traffic.routes().need.get();
        let selects_nothing = watches
            .values()
            .all(|selector| plugins.selects_nothing(selector));
        if need_from_requests == Need::Nothing && selects_nothing {
            // Answer the watches from the old table.
            self.traffic.routes().look_up(watches, &plugins);
            return Ok(Outcome::Skipped);
        }

        let inventory = Inventory::read(workspaces, router).await?;
        let row_count = inventory.row_count() + plugins.row_count();
        let table = run_blocking(move || Ok(RouteTable::new(inventory))).await?;
        let mut routes = self.traffic.routes();
        routes.schedule.row_count = row_count;
        Ok(routes.replace_table(table, watches, &plugins))
    }

    /// A value that changes with Kong's configuration. With `None`, only reading the routes shows
    /// whether they have changed.
    async fn read_config_version(&self, prepared: &KongEnv) -> Option<Version> {
        match (prepared.home(), self.admin_api(prepared)) {
            (ConfigHome::Database, _) => None,
            (_, Some(api)) => api.configuration_hash().await.ok()?.map(Version::Hash),
            (ConfigHome::DataPlane, None) => {
                config_cache::read_version(self.prefix(), prepared).map(Version::Cache)
            }
            // Without an Admin API, use the metadata of the declarative file, or of `.kong_env`.
            (ConfigHome::File | ConfigHome::Posted, None) => {
                let settings = KongEnv::path(self.prefix(), &prepared.dialect);
                let file = self.declarative_file_path(prepared).unwrap_or(settings);
                Some(Version::Files(installation::stamp([file])))
            }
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
