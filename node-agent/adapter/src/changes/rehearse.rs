//! Gathers the inputs of a *rehearsal* from this node, and runs it beside the preflight. A rehearsal
//! sends the same requests through the former and the new release; see `scratch/rehearsal.rs`.
//!
//! If it cannot run, the preflight alone decides, and the report says why.
//!
//! The *preflight* tests that the new release loads. Both run in *scratch* (temporary) Kongs, and
//! those of a rehearsal are *sealed* off from the network. The *plan* has the requests, and a
//! *document*: the declarative configuration with their routes.

mod proxy;

use std::collections::{BTreeMap, BTreeSet};

use kctl_agent_core::gateway::{ConfigChecks, Preflight, Rehearsal, RehearsalReports};
use kctl_agent_core::wanted::WantedPlugins;
use kctl_kong::conf::inheritance::is_for_plugins;
use kctl_kong::process::ProcessTree;
use kctl_kong::scratch::memory;
use kctl_kong::scratch::rehearsal::{
    Confinement, GoPlugin, Rehearser, Setup, Side, StartError, name_lua_modules,
};
use kctl_kong_config::fit::fit;
use kctl_rehearsal::compare::{compare, scrub};
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::planner::Tasks;
use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::RehearsalReport;
use kctl_shared::spec::{DUMP_FILE, Failure, PreflightCheck};
use serde_json::Value;
use tokio::sync::Notify;

use crate::Kong;
use crate::traffic::list_modules;

/// The preflight and the rehearsal each run up to two Kongs.
const KONGS_AT_ONCE: u64 = 4;

/// The values of shorter variables are words such as `on`, and no secrets.
const MIN_SECRET_BYTES: usize = 6;
/// Kong needs these plugins to load the credentials and ACL groups of a plan's consumers.
const CREDENTIAL_PLUGINS: [&str; 5] = ["acl", "basic-auth", "hmac-auth", "jwt", "key-auth"];

/// Why a rehearsal did not run. Users see each message after the words "not rehearsed, because".
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("that needs Kong 3.0 or later")]
    OldKong,
    #[error("the memory limit leaves no room for a scratch Kong")]
    Memory,
    #[error("{}", .0.message)]
    Node(#[from] Failure),
    /// The Kong cannot be sealed, or its plugins need something that the seal denies.
    #[error("{0}")]
    Seal(StartError),
    #[error("the former release does not start in a sealed Kong without a database: {0}")]
    FormerRelease(String),
    #[error("the new release does not start in a sealed Kong without a database: {0}")]
    NewRelease(String),
}

impl Kong {
    pub(super) async fn run_preflight_and_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
        rehearsal: Rehearsal<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure> {
        self.detect_version().await?;
        // A failed preflight cancels the rehearsal, because the change fails anyway.
        let cancel = rehearsal.cancel.child_token();
        let preflight_ended = Notify::new();
        let preflight = async {
            let result = self.run_preflight(wanted, mode, checks).await;
            preflight_ended.notify_one();
            result.inspect_err(|_| cancel.cancel())
        };
        let rehearse = Box::pin(self.rehearse(wanted, rehearsal, &preflight_ended));
        let rehearse = cancel.run_until_cancelled(rehearse);

        let memory_per_kong = memory::available() / KONGS_AT_ONCE;
        let (check, reports) = if memory_per_kong > self.limits.scratch_memory {
            tokio::join!(preflight, rehearse)
        } else {
            (preflight.await, rehearse.await)
        };
        // A cancelled rehearsal has no reports.
        Ok((check?, reports.unwrap_or_default()))
    }

    async fn rehearse(
        &self,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
        preflight_ended: &Notify,
    ) -> RehearsalReports {
        let plan = match self.plan_for_node(rehearsal).await {
            Ok(plan) => plan,
            Err(failure) => return report_obstacle(&failure.into(), &Plan::default(), rehearsal),
        };
        if plan.requests.is_empty() {
            // No Kong has to start. A comparison of no runs still reports what the plan left out.
            return compare(&plan, rehearsal.tasks, &[], &[]).reports;
        }

        let first_document = self.fit_document(&plan, wanted);
        let mut result = self.compare_releases(&plan, wanted, rehearsal).await;
        // The new release fails to start if the document has values for which it has no field.
        // `fit_document` drops those only once it knows the release's schema. So learn the schema,
        // and retry if the document then changes.
        if let Err(Obstacle::NewRelease(_)) = result {
            // The preflight usually learns it. Only otherwise does another scratch Kong boot.
            preflight_ended.notified().await;
            self.boot_to_learn_schemas(&[wanted]).await;
            if self.fit_document(&plan, wanted) != first_document {
                result = self.compare_releases(&plan, wanted, rehearsal).await;
            }
        }
        result.unwrap_or_else(|obstacle| report_obstacle(&obstacle, &plan, rehearsal))
    }

    /// Plans the rehearsal, and adds the proxy's settings and the values of Kong's variables, which
    /// reports must mask.
    async fn plan_for_node(&self, rehearsal: Rehearsal<'_>) -> Result<Plan, Failure> {
        let prepared = self.read_prepared()?;
        let plan = self.plan_rehearsal(&prepared, rehearsal.tasks).await?;
        let kong_variables = self.identity().likely_variables();
        let go_plugin_variables = self.config.server_env.values().flat_map(Clone::clone);
        let variables = kong_variables.into_iter().chain(go_plugin_variables);
        let secrets = variables
            .filter(|(name, value)| may_be_secret(name, value))
            .map(|(_, value)| value)
            .collect();
        Ok(Plan {
            secrets,
            proxy_ports: proxy::find_ports(prepared.get("proxy_listen").unwrap_or_default()),
            body_buffer_bytes: proxy::find_body_buffer_bytes(&prepared),
            ..plan
        })
    }

    async fn compare_releases(
        &self,
        plan: &Plan,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
    ) -> Result<RehearsalReports, Obstacle> {
        if !self.dialect().is_3_or_later() {
            return Err(Obstacle::OldKong);
        }
        if memory::available() <= self.limits.scratch_memory {
            return Err(Obstacle::Memory);
        }
        let former = self.build_setup(plan, rehearsal.before, rehearsal.tasks)?;
        let new = self.build_setup(plan, wanted, rehearsal.tasks)?;

        let tree = ProcessTree::of(self.prefix());
        let cli = self.cli(tree.as_ref())?;
        let master = tree.map(|tree| tree.master);
        let environment = self
            .infer_environment(&cli, &new.conf, &self.read_prepared()?, wanted, master)
            .await?;
        let directory = self.working_dir();

        let rehearser = Rehearser {
            launcher: self.launcher(&cli, &environment, &directory),
            confinement: Confinement::Sealed,
            log_level: "warn",
        };
        let comparison = rehearser
            .compare(&former, &new, plan, rehearsal.tasks)
            .await;
        comparison
            .map(|comparison| comparison.reports)
            .map_err(|(side, error)| explain_failed_start(side, error, plan))
    }

    /// The kong.conf, the document and the plugin servers for a scratch Kong that runs `plugins`.
    fn build_setup(
        &self,
        plan: &Plan,
        plugins: &WantedPlugins,
        tasks: &Tasks,
    ) -> Result<Setup, Failure> {
        let (_, conf) = self.read_and_edit_conf(&self.change_for(plugins))?;
        let plugins_in_use = list_plugins_in_use(plan);
        let go_plugins = self
            .choose_servers(plugins)
            .into_iter()
            .filter(|server| plugins_in_use.contains(server.plugin.as_str()))
            .map(|server| GoPlugin {
                executable: server.executable(),
                // The file in which the plugin describes itself to Kong.
                dump: server.files().join(DUMP_FILE),
                variables: self.server_variables(&server),
                plugin: server.plugin,
            });
        Ok(Setup {
            conf,
            document: self.fit_document(plan, plugins),
            go_plugins: go_plugins.collect(),
            plugins_in_use: Some(plugins_in_use),
            tested: list_tested_modules(plugins, tasks),
        })
    }

    /// The plan's document without the values for which these releases have no field.
    fn fit_document(&self, plan: &Plan, plugins: &WantedPlugins) -> Value {
        let schemas = self.schemas().of(plugins);
        let mut document = plan.document.clone();
        let entities = document.get_mut("plugins").and_then(Value::as_array_mut);
        for entity in entities.into_iter().flatten() {
            if let Some(schema) = entity["name"].as_str().and_then(|name| schemas.get(name))
                && let Some(Value::Object(config)) = entity.get_mut("config")
            {
                fit(schema, config);
            }
        }
        document
    }
}

/// Whether plugins can read this environment variable, and it is long enough to be a secret.
fn may_be_secret(name: &str, value: &str) -> bool {
    is_for_plugins(name) && value.len() >= MIN_SECRET_BYTES
}

/// The plugins without which Kong would reject the plan's document.
fn list_plugins_in_use(plan: &Plan) -> BTreeSet<String> {
    let routes = plan.routes.values();
    let mut plugins = BTreeSet::from_iter(routes.flat_map(|route| route.plugins.clone()));
    let has_consumers = plan.document["consumers"].get(0).is_some();
    if has_consumers {
        plugins.extend(CREDENTIAL_PLUGINS.map(String::from));
    }
    if plan.document["oauth2_credentials"].get(0).is_some() {
        plugins.insert("oauth2".into());
    }
    plugins
}

/// The Lua modules of each rehearsed plugin, also outside its own directory. A release that kctl
/// has not linked gets an empty set.
fn list_tested_modules(
    plugins: &WantedPlugins,
    tasks: &Tasks,
) -> BTreeMap<PluginName, BTreeSet<String>> {
    let files = plugins
        .link_dir
        .as_deref()
        .map(list_modules)
        .unwrap_or_default();
    let mut tested = BTreeMap::new();
    for plugin in tasks.keys() {
        let own_files = files.iter().filter(|file| file.plugin == plugin.as_str());
        tested.insert(
            plugin.clone(),
            name_lua_modules(own_files.map(|file| file.path.clone())),
        );
    }
    tested
}

/// Says why a scratch Kong did not start. Masks the secrets of `plan` in Kong's message.
fn explain_failed_start(side: Side, error: StartError, plan: &Plan) -> Obstacle {
    match (side, error) {
        (Side::Former, StartError::Failed(failure)) => {
            Obstacle::FormerRelease(scrub(plan, &failure.message))
        }
        (Side::New, StartError::Failed(failure)) => {
            Obstacle::NewRelease(scrub(plan, &failure.message))
        }
        (_, error) => Obstacle::Seal(error),
    }
}

/// Reports each plugin as not rehearsed, unless it is known to have no configuration.
fn report_obstacle(obstacle: &Obstacle, plan: &Plan, rehearsal: Rehearsal<'_>) -> RehearsalReports {
    let mut reports = RehearsalReports::new();
    for plugin in rehearsal.tasks.keys() {
        let coverage = plan.coverage.get(plugin);
        let report = match coverage.map(|coverage| coverage.configurations) {
            Some(0) => RehearsalReport::default(),
            Some(count) => RehearsalReport::not_rehearsed(count, obstacle.to_string()),
            // The planning has failed, so the configurations were not counted.
            None => RehearsalReport::not_rehearsed(0, obstacle.to_string()),
        };
        reports.insert(plugin.clone(), report);
    }
    reports
}
