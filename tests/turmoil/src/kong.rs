//! Implements the agent's gateway traits for a simulated Kong. It follows the steps of the real
//! gateway (edit, prepare, reload, verify, roll back) with pauses, in which the agent's host can
//! crash and Kong can stop.
//!
//! The state of each Kong is a [`Node`] in the shared [`World`]. Some calls also check invariants:
//! I2 (a node has every plugin that has entities) and I9 (only a removal deletes entities).
//!
//! An *entity* is a plugin configuration in Kong. An edit of kong.conf is *unproven* until the
//! agent has verified that Kong runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use kctl_kong_config::declarative::DeclarativeEdit;
use kctl_kong_config::exchange::{KongSnapshot, RequiredData};
use kctl_kong_config::secret::KongText;
use kctl_kong_model::Conf;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::routes::RouteWatches;
use kctl_protocol::spec::{Entity, Failure, LatePlane, PreflightCheck, StepWord};
use kctl_reconcile::config_task::FileProgress;
use kctl_reconcile::gateway::{
    ChangeRehearsal, ConfigChecks, Configurations, EnactError, Entities, Intent, KongObservation,
    Pace, PluginListChanges, Preflight, ProbeOutcome, ProgressCallback, RehearsalReports,
    RehearsedUpgrades, RouteSets, Runtime, Traffic, TrafficSample,
};
use kctl_reconcile::wanted::{PreviewedPlugins, ProvenPlugins, WantedPlugins};
use rand::RngExt as _;
use serde_json::Value;

use crate::node::Node;
use crate::world::{PluginRequest, SharedWorld, World, lock, now_ms};

/// How long workers of a former configuration keep serving, in milliseconds.
const LINGER_MS: Range<u64> = 0..1_500;

#[derive(Clone, Debug)]
pub struct Kong {
    pub node: String,
    pub world: SharedWorld,
}

fn kong_down() -> Failure {
    Failure::new(Code::KONG_DOWN, "no master process lives")
}

fn no_configurations() -> Failure {
    Failure::new(
        Code::CONFIG_UNSUPPORTED,
        "this node cannot change plugin configurations",
    )
}

impl Kong {
    /// Runs `action` on this Kong's node, after ending the old workers whose time is over.
    fn with_node<R>(&self, action: impl FnOnce(&mut Node) -> R) -> R {
        let mut world = lock(&self.world);
        let node = world.node(&self.node);
        let now = now_ms();
        node.kong
            .old_workers
            .retain(|old| old.exit_at_ms.is_none_or(|exit| exit > now));
        action(node)
    }

    /// Sleeps for a random number of simulated milliseconds.
    async fn sleep_random_ms(&self, ms: Range<u64>) {
        let ms = lock(&self.world).rng.random_range(ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    /// Checks that Kong could reload to `conf`: Kong runs, and `conf` lists every plugin that has
    /// entities. A missing plugin is also recorded as a violation of I2.
    fn ensure_can_reload(&self, conf: &Conf) -> Result<(), Failure> {
        let mut world = lock(&self.world);
        let in_use = world.in_use();
        let node = world.node(&self.node);
        if !node.kong.is_up {
            return Err(kong_down());
        }
        let missing_plugins: Vec<_> = in_use
            .iter()
            .filter(|name| !conf.listed.contains(*name))
            .collect();
        if node.has_admin_api() && !missing_plugins.is_empty() {
            let message = format!("{missing_plugins:?} in use");
            world.report_violation("I2", format!("{} is to drop {message}", self.node));
            return Err(Failure::new(Code::IN_USE_NOT_ENABLED, message));
        }
        Ok(())
    }

    /// Edits kong.conf, and marks each added or removed plugin as unproven.
    fn write_conf(&self, wanted: &WantedPlugins) {
        self.with_node(|node| {
            let conf = node.kong.conf.edited(wanted);
            node.unproven.extend(
                node.kong
                    .conf
                    .listed
                    .symmetric_difference(&conf.listed)
                    .cloned(),
            );
            node.kong.conf = conf;
        });
    }

    fn prepare(&self) {
        self.with_node(|node| node.kong.prepare());
    }

    fn prepared_conf(&self) -> Conf {
        self.with_node(|node| node.kong.prepared.clone())
    }

    /// Reloads the prepared configuration, and checks the invariants before and after.
    fn reload(&self) {
        let mut world = lock(&self.world);
        if !world.node(&self.node).kong.is_up {
            return;
        }
        world.check_before_load(&self.node);
        let in_use = world.in_use();
        let old_workers_end_ms = now_ms() + world.rng.random_range(LINGER_MS);
        let node = world.node(&self.node);
        let is_accepted = node.reload(&in_use, old_workers_end_ms);
        let loaded: Vec<String> = node.kong.loaded.keys().map(ToString::to_string).collect();
        world.check_after_load(&self.node);

        world.count(if is_accepted {
            "reloads"
        } else {
            "reloads thrown away by Kong"
        });
        let loaded = loaded.join(",");
        world.log(format!(
            "{} reloads: {}",
            self.node,
            if is_accepted { &loaded } else { "thrown away" }
        ));
    }

    /// The plugins to roll back to: those of `before`. Any that an unproven edit has added are
    /// removed.
    fn rollback_target(&self, before: &WantedPlugins) -> WantedPlugins {
        let mut target = before.clone();
        let unproven: BTreeSet<PluginName> = self.with_node(|node| node.unproven.clone());
        target.unlisted.extend(
            unproven
                .into_iter()
                .filter(|name| !before.listed.contains_key(name)),
        );
        target
    }

    /// If Kong runs `wanted`, marks all edits as proven and returns true.
    fn try_prove(&self, wanted: &WantedPlugins) -> bool {
        self.with_node(|node| {
            let is_proven = node.kong.matches(wanted);
            if is_proven {
                node.unproven.clear();
            }
            is_proven
        })
    }
}

#[async_trait]
impl Runtime for Kong {
    async fn observe(&self) -> KongObservation {
        let in_use = lock(&self.world).in_use();
        self.with_node(|node| node.observe(&in_use))
    }

    fn mark_secret(&self, _: &kctl_protocol::configs::SecretFields) {}

    fn old_workers(&self) -> u32 {
        self.with_node(|node| u32::try_from(node.kong.old_workers.len()).unwrap_or(u32::MAX))
    }

    async fn prove_running(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        if !self.with_node(|node| node.kong.matches(wanted)) {
            return Err(Failure::new(Code::NOT_PROVEN, "something else runs"));
        }
        Ok(())
    }
}

#[async_trait]
impl PluginListChanges for Kong {
    /// Entities have no schema here, so an upgrade breaks none.
    async fn preflight(
        &self,
        wanted: &WantedPlugins,
        _: Preflight,
        _: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        self.sleep_random_ms(20..150).await;
        if !self.with_node(|node| node.passes_preflight(wanted)) {
            return Err(Failure::new(Code::PREFLIGHT_FAILED, "files are missing"));
        }
        Ok(PreflightCheck::Parsed)
    }

    /// Releases have no behaviour here, so a rehearsal only takes time.
    async fn preflight_with_rehearsal(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        checks: &ConfigChecks,
        rehearsal: RehearsedUpgrades<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure> {
        let check = self.preflight(wanted, how, checks).await?;
        let requests = self.sleep_random_ms(20..300);
        if rehearsal
            .cancel
            .run_until_cancelled(requests)
            .await
            .is_none()
        {
            return Ok((check, RehearsalReports::new()));
        }
        let reports = rehearsal
            .tasks
            .keys()
            .map(|plugin| (plugin.clone(), Default::default()));
        Ok((check, reports.collect()))
    }

    /// No rehearsal of a change begins here, because this Kong compares no configurations.
    fn proven_plugins(&self) -> Option<ProvenPlugins> {
        None
    }

    async fn rehearse_change(
        &self,
        change: &ChangeRehearsal,
        _: &ProvenPlugins,
        _: Option<&PreviewedPlugins>,
    ) -> RehearsalReport {
        change.report_obstacle("this Kong serves no requests")
    }

    async fn preflight_start(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        _: &PluginName,
    ) -> Result<PreflightCheck, Failure> {
        self.preflight(wanted, how, &ConfigChecks::new()).await
    }

    /// While Kong is down, edits kong.conf so that its next start loads `wanted`.
    async fn arrange_start(&self, wanted: &WantedPlugins, _: &PluginName) -> Result<(), Failure> {
        self.preflight(wanted, Preflight::Parse, &ConfigChecks::new())
            .await?;
        if self.with_node(|node| node.kong.is_up) {
            return Err(Failure::new(
                Code::KONG_RUNNING,
                "Kong has started meanwhile",
            ));
        }
        self.write_conf(wanted);
        // A real start prepares by itself.
        self.prepare();
        Ok(())
    }

    /// Makes the running Kong load `wanted`, and rolls back to `before` if that cannot be verified.
    async fn enact(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        _: &Intent,
        progress: ProgressCallback<'_>,
    ) -> Result<(), EnactError> {
        if self.try_prove(wanted) {
            return Ok(());
        }
        let new_conf = self.with_node(|node| node.kong.conf.edited(wanted));
        self.ensure_can_reload(&new_conf)
            .map_err(EnactError::Waiting)?;

        progress(StepWord::Configuring);
        self.sleep_random_ms(5..60).await;
        self.write_conf(wanted);
        self.sleep_random_ms(10..120).await;
        self.prepare();
        self.sleep_random_ms(5..60).await;
        // Kong may have stopped during the pauses.
        if let Err(failure) = self.ensure_can_reload(&self.prepared_conf()) {
            self.write_conf(&self.rollback_target(before));
            self.prepare();
            return Err(EnactError::Waiting(failure));
        }

        progress(StepWord::Reloading);
        self.reload();
        progress(StepWord::Proving);
        self.sleep_random_ms(20..300).await;
        if self.try_prove(wanted) {
            return Ok(());
        }

        let failure = Failure::new(
            Code::parse("RELOAD_UNPROVEN"),
            "what was wanted does not run",
        );
        progress(StepWord::RollingBack);
        match self.roll_back(before, progress).await {
            Ok(()) => Err(EnactError::RolledBack(failure)),
            Err(_) => Err(EnactError::RollbackPending(failure)),
        }
    }

    async fn maintain_servers(&self) {}

    /// Nothing to interrupt: the simulated verification takes at most 300 ms.
    fn give_up_proof(&self) {}

    async fn roll_back(
        &self,
        before: &WantedPlugins,
        _: ProgressCallback<'_>,
    ) -> Result<(), Failure> {
        let target = self.rollback_target(before);
        if !self.try_prove(&target) {
            self.write_conf(&target);
            self.sleep_random_ms(10..120).await;
            self.prepare();
            self.ensure_can_reload(&self.prepared_conf())?;
            self.reload();
            self.sleep_random_ms(20..300).await;
        }
        if self.try_prove(&target) {
            lock(&self.world).count("rolled back on a node");
            return Ok(());
        }
        Err(if self.with_node(|node| node.kong.is_up) {
            Failure::new(Code::parse("RELOAD_UNPROVEN"), "not back yet")
        } else {
            kong_down()
        })
    }

    /// No simulated plugin has tables.
    async fn finish_migrations(&self) -> Result<(), Failure> {
        Ok(())
    }
}

/// All nodes share one database, and none has data planes.
#[async_trait]
impl Entities for Kong {
    async fn scan(&self, plugin: &PluginName) -> Result<Vec<Entity>, Failure> {
        self.sleep_random_ms(5..40).await;
        self.ensure_admin_api()?;
        let world = lock(&self.world);
        Ok(world
            .entities
            .values()
            .filter(|(name, _)| name == plugin)
            .map(|(_, entity)| entity.clone())
            .collect())
    }

    fn declarative_source(&self) -> Option<String> {
        None
    }

    async fn name_of(&self, _: &str, _: &str, _: &str) -> Result<Option<String>, Failure> {
        Ok(None)
    }

    async fn check_can_detach(
        &self,
        _: &PluginName,
        _: &[Entity],
    ) -> Result<Vec<LatePlane>, Failure> {
        Ok(Vec::new())
    }

    async fn delete_entity(&self, id: &str) -> Result<(), Failure> {
        self.sleep_random_ms(5..40).await;
        self.ensure_admin_api()?;
        let mut world = lock(&self.world);
        let Some((plugin, _)) = world.entities.remove(id) else {
            return Ok(());
        };
        if !matches!(
            world.expectation(&plugin).request,
            Some(PluginRequest::Remove(_))
        ) {
            world.report_violation(
                "I9",
                format!(
                    "{} deleted {id} of {plugin}, which is not being removed",
                    self.node
                ),
            );
        }
        world.count("entities deleted");
        world.log(format!("{} deletes {id} of {plugin}", self.node));
        Ok(())
    }

    async fn write_entity(&self, entity: &Entity, _: Option<&Value>) -> Result<Value, Failure> {
        self.sleep_random_ms(5..40).await;
        self.ensure_admin_api()?;
        let mut world = lock(&self.world);
        let plugin = plugin_of(entity)?;
        if let Some(node) = find_node_without(&world, &plugin) {
            world.report_violation(
                "I2",
                format!("an entity of {plugin} was re-created, but {node} lacks the plugin"),
            );
        }
        world.count("entities re-created");
        world.log(format!(
            "{} re-creates {} of {plugin}",
            self.node, entity.id
        ));
        world
            .entities
            .insert(entity.id.clone(), (plugin, entity.clone()));
        Ok(serde_json::from_str(&entity.body).unwrap())
    }

    async fn record_data_planes(&self) -> Result<(), Failure> {
        Ok(())
    }

    async fn find_late_data_planes(&self) -> Result<Vec<LatePlane>, Failure> {
        Ok(Vec::new())
    }
}

/// The scenarios apply no plugin configurations.
#[async_trait]
impl Configurations for Kong {
    async fn configuration(&self, _: &RequiredData) -> Result<KongSnapshot, Failure> {
        Err(no_configurations())
    }

    fn file_progress(&self) -> FileProgress {
        FileProgress::default()
    }

    fn record_file_progress(&self, _: &FileProgress) -> Result<(), Failure> {
        Err(no_configurations())
    }

    async fn read_entity(&self, _id: &str) -> Option<serde_json::Value> {
        None
    }

    fn schema_of(
        &self,
        _: &kctl_protocol::digest::Digest,
    ) -> Option<kctl_kong_config::schema::Schema> {
        None
    }

    async fn configuration_digest(&self) -> Result<u64, Failure> {
        Err(no_configurations())
    }

    async fn validate(&self, _: &serde_json::Value) -> Result<BTreeMap<String, KongText>, Failure> {
        Err(no_configurations())
    }

    async fn check_can_declare(&self, _: &DeclarativeEdit) -> Result<(), Failure> {
        Err(no_configurations())
    }

    async fn declare(
        &self,
        _: &DeclarativeEdit,
        _: bool,
    ) -> Result<BTreeMap<String, Failure>, Failure> {
        Err(no_configurations())
    }
}

/// It has no proxy and no logs.
#[async_trait]
impl Traffic for Kong {
    async fn read_gauges(&self, _: Pace) {}

    async fn sample_traffic(&self) -> Option<TrafficSample> {
        None
    }

    async fn read_routes_for_history(&self) {}

    async fn refresh_routes(&self, _: &RouteWatches) {}

    fn select_routes(&self, watches: &RouteWatches) -> RouteSets {
        let keys = watches.keys().cloned();
        keys.map(|key| (key, Ok(Default::default()))).collect()
    }

    fn database_outage(&self) -> Option<Failure> {
        None
    }

    async fn check_database(&self) {}

    async fn probe(&self, _: &Probe) -> ProbeOutcome {
        ProbeOutcome::NotSent
    }
}

impl Kong {
    fn ensure_admin_api(&self) -> Result<(), Failure> {
        if !self.with_node(|node| node.has_admin_api()) {
            return Err(Failure::new(Code::ADMIN_API_UNREACHABLE, "nobody answers"));
        }
        Ok(())
    }
}

/// The name of a node that runs without the plugin.
fn find_node_without(world: &World, plugin: &PluginName) -> Option<String> {
    world
        .nodes
        .values()
        .find(|node| node.kong.is_up && !node.kong.loaded.contains_key(plugin))
        .map(|node| node.name.clone())
}

fn plugin_of(entity: &Entity) -> Result<PluginName, Failure> {
    let body: serde_json::Value = serde_json::from_str(&entity.body).unwrap_or_default();
    let name = body["name"].as_str().unwrap_or_default();
    PluginName::parse(name).map_err(|e| Failure::new(Code::ENTITY_REFUSED, e.message))
}
