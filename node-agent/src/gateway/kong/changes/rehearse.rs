//! Gathers the inputs of a *rehearsal* from this node, and runs it beside the preflight. A rehearsal
//! sends the same requests through the former and the new release; see `scratch/rehearsal.rs`.
//!
//! If it cannot run, the preflight alone decides, and the report says why. Each such reason
//! continues "not rehearsed, because".

use kctl_kong_config::fit::fit;
use kctl_rehearsal::compare::{compare, scrub};
use kctl_rehearsal::plan::Plan;
use kctl_shared::rehearsal::RehearsalReport;
use kctl_shared::spec::{DUMP_FILE, Failure, PreflightCheck};
use serde_json::Value;

use crate::gateway::kong::Kong;
use crate::gateway::process::ProcessTree;
use crate::gateway::scratch::memory;
use crate::gateway::scratch::rehearsal::{
    Confinement, GoPlugin, Rehearser, Setup, Side, StartError,
};
use crate::gateway::{ConfigChecks, Preflight, Rehearsal, RehearsalReports, WantedPlugins};

/// The preflight and the rehearsal each run up to two Kongs.
const KONGS_AT_ONCE: u64 = 4;

/// Why a rehearsal did not run.
struct Obstacle {
    reason: String,
    /// Empty if there is none yet.
    plan: Plan,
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
        let cancel = rehearsal.cancel.child_token();
        let rehearse = || cancel.run_until_cancelled(Box::pin(self.rehearse(wanted, rehearsal)));
        let preflight = async {
            let result = self.run_preflight(wanted, mode, checks).await;
            result.inspect_err(|_| cancel.cancel())
        };

        let knew_schemas = self.schemas().count_unknown(wanted) == 0;
        let (check, mut result) =
            if memory::available() / KONGS_AT_ONCE > self.limits.scratch_memory {
                tokio::join!(preflight, rehearse())
            } else {
                (preflight.await, rehearse().await)
            };
        let check = check?;

        // Kong rejects values for which the new release has no field. Dropping them takes its
        // schema, which only a started Kong tells.
        if let Some(Err(Obstacle { plan, .. })) = &result
            && !knew_schemas
        {
            self.boot_to_learn_schemas(&[wanted]).await;
            if self.fit_document(plan, wanted) != plan.document {
                result = rehearse().await;
            }
        }

        let reports = match result {
            Some(Ok(reports)) => reports,
            Some(Err(obstacle)) => obstacle.into_reports(rehearsal),
            None => RehearsalReports::new(),
        };
        Ok((check, reports))
    }

    async fn rehearse(
        &self,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
    ) -> Result<RehearsalReports, Obstacle> {
        let plan = self
            .plan_rehearsal(&self.read_prepared()?, rehearsal.tasks)
            .await?;
        if plan.requests.is_empty() {
            return Ok(compare(&plan, rehearsal.tasks, &[], &[]).reports);
        }

        let reason = if !self.dialect().is_3_or_later() {
            "that needs Kong 3.0 or later".to_owned()
        } else if memory::available() <= self.limits.scratch_memory {
            "the memory limit leaves no room for a scratch Kong".to_owned()
        } else {
            match self.compare_releases(&plan, wanted, rehearsal).await {
                Ok(reports) => return Ok(reports),
                Err(reason) => reason,
            }
        };
        Err(Obstacle { reason, plan })
    }

    async fn compare_releases(
        &self,
        plan: &Plan,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
    ) -> Result<RehearsalReports, String> {
        let to_reason = |failure: Failure| failure.message;
        let former = self.set_up(plan, rehearsal.before).map_err(to_reason)?;
        let new = self.set_up(plan, wanted).map_err(to_reason)?;

        let tree = ProcessTree::of(self.prefix());
        let cli = self.cli(tree.as_ref()).map_err(to_reason)?;
        let prepared = self.read_prepared().map_err(to_reason)?;
        let master = tree.map(|tree| tree.master);
        let environment = self
            .infer_environment(&cli, &new.conf, &prepared, wanted, master)
            .await
            .map_err(to_reason)?;
        let directory = self.working_dir();

        let rehearser = Rehearser {
            runner: self.preflight_runner(&cli, &environment, &directory, Preflight::Boot),
            confinement: Confinement::Sealed,
            log_level: "warn",
        };
        match rehearser
            .compare(&former, &new, plan, rehearsal.tasks)
            .await
        {
            Ok(comparison) => Ok(comparison.reports),
            Err((side, error)) => Err(describe_start_error(plan, side, &error)),
        }
    }

    fn set_up(&self, plan: &Plan, plugins: &WantedPlugins) -> Result<Setup, Failure> {
        let (_, conf) = self.read_and_edit_conf(&self.change_for(plugins))?;
        let is_on_routes = |name: &str| {
            plan.routes
                .values()
                .any(|route| route.plugins.contains(name))
        };
        let go_plugins = self
            .choose_servers(plugins)
            .into_iter()
            .filter(|server| is_on_routes(server.plugin.as_str()))
            .map(|server| GoPlugin {
                executable: server.executable(),
                dump: server.files().join(DUMP_FILE),
                variables: self.server_variables(&server),
                plugin: server.plugin,
            });
        Ok(Setup {
            conf,
            document: self.fit_document(plan, plugins),
            go_plugins: go_plugins.collect(),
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

fn describe_start_error(plan: &Plan, side: Side, error: &StartError) -> String {
    let StartError::Failed(failure) = error else {
        return error.to_string();
    };
    let release = match side {
        Side::Former => "former",
        Side::New => "new",
    };
    format!(
        "the {release} release does not start in a sealed Kong without a database: {}",
        scrub(plan, &failure.message)
    )
}

impl From<Failure> for Obstacle {
    fn from(failure: Failure) -> Self {
        Self {
            reason: failure.message,
            plan: Plan::default(),
        }
    }
}

impl Obstacle {
    fn into_reports(self, rehearsal: Rehearsal<'_>) -> RehearsalReports {
        let mut reports = RehearsalReports::new();
        for plugin in rehearsal.tasks.keys() {
            let coverage = self.plan.coverage.get(plugin);
            let report = match coverage.map(|coverage| coverage.configurations) {
                Some(0) => RehearsalReport::default(),
                count => RehearsalReport::not_rehearsed(count.unwrap_or(0), &self.reason),
            };
            reports.insert(plugin.clone(), report);
        }
        reports
    }
}
