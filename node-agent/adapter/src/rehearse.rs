//! Gathers the inputs of a *rehearsal* from this node, and runs it beside the preflight. A rehearsal
//! sends the same requests through the former and the new release; see `scratch/rehearsal.rs`.
//!
//! If it cannot run, the preflight alone decides, and the report says why. `change` rehearses
//! configurations, removals and coming releases, without a preflight.
//!
//! The *preflight* tests that the new release loads. Both run in *scratch* (temporary) Kongs, and
//! those of a rehearsal are *sealed* off from the network. The *plan* has the requests, and a
//! *document*: the declarative configuration with their routes.

mod change;
mod obstacle;
mod proxy;
mod setup;
mod sides;

use kctl_kong::scratch::rehearsal::Setup;
use kctl_kong::scratch::share;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::{ConfigChecks, Preflight, Rehearsal, RehearsalReports};
use kctl_reconcile::wanted::WantedPlugins;
use kctl_rehearsal::compare::compare;
use kctl_rehearsal::plan::Plan;
use kctl_rehearsal::planner::{Tasks, rewrite_configs};
use serde_json::Value;
use tokio::sync::Notify;

use self::obstacle::{Obstacle, explain_failed_start};
use self::setup::{fit_to_schemas, list_plugins_in_use, list_tested_modules};
use crate::{Kong, entities};

impl Kong {
    pub(crate) async fn run_preflight_and_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
        rehearsal: Rehearsal<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure> {
        self.node.detect_version().await?;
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

        let (check, reports) = share::run_both(Box::pin(preflight), rehearse).await;
        // A cancelled rehearsal has no reports.
        Ok((check?, reports.unwrap_or_default()))
    }

    async fn rehearse(
        &self,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
        preflight_ended: &Notify,
    ) -> RehearsalReports {
        let plan = match self.plan_for_node(wanted, rehearsal).await {
            Ok(plan) => plan,
            Err(failure) => return report_obstacle(&failure.into(), &Plan::default(), rehearsal),
        };
        if plan.requests.is_empty() {
            // No Kong has to start. A comparison of no runs still reports what the plan left out.
            return compare(&plan, rehearsal.tasks, &[], &[]).reports;
        }

        let first_document = self.fit_document(plan.new_document(), wanted);
        let mut result = self.compare_releases(&plan, wanted, rehearsal).await;
        // The new release fails to start if the document has values for which it has no field. And
        // it may have got defaults that a cached configuration lacks. `fit_document` mends both
        // once it knows the release's schema. So learn that, and retry if the document changes.
        let has_failed_to_start = matches!(result, Err(Obstacle::NewRelease(_)));
        if has_failed_to_start || self.read_prepared_if_cached().is_some() {
            // The preflight usually learns it. Only otherwise does another scratch Kong boot.
            preflight_ended.notified().await;
            self.boot_to_learn_schemas(&[wanted]).await;
            if self.fit_document(plan.new_document(), wanted) != first_document {
                result = self.compare_releases(&plan, wanted, rehearsal).await;
            }
        }
        result.unwrap_or_else(|obstacle| report_obstacle(&obstacle, &plan, rehearsal))
    }

    async fn plan_for_node(
        &self,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
    ) -> Result<Plan, Failure> {
        let prepared = self.node.read_prepared()?;
        let mut plan = entities::plan_rehearsal(&self.node, &prepared, rehearsal.tasks).await?;
        let coming = Box::pin(self.merge_coming_configs(&prepared, wanted)).await?;
        rewrite_configs(&mut plan, &coming);
        Ok(self.add_node_settings(plan, &prepared))
    }

    async fn compare_releases(
        &self,
        plan: &Plan,
        wanted: &WantedPlugins,
        rehearsal: Rehearsal<'_>,
    ) -> Result<RehearsalReports, Obstacle> {
        self.check_can_rehearse()?;
        let former =
            self.set_up_releases(plan, &plan.document, rehearsal.before, rehearsal.tasks)?;
        let new = self.set_up_releases(plan, plan.new_document(), wanted, rehearsal.tasks)?;
        let command = self.find_kong_command(&new.conf, wanted).await?;
        let comparison = self
            .build_rehearser(&command)
            .compare(&former, &new, plan, rehearsal.tasks)
            .await;
        comparison
            .map(|comparison| comparison.reports)
            .map_err(|(side, error)| explain_failed_start(side, error, plan))
    }

    fn set_up_releases(
        &self,
        plan: &Plan,
        document: &Value,
        plugins: &WantedPlugins,
        tasks: &Tasks,
    ) -> Result<Setup, Failure> {
        let (_, conf) = self.read_and_edit_conf(&self.change_for(plugins))?;
        let plugins_in_use = list_plugins_in_use(plan, &self.node.dialect());
        Ok(Setup {
            conf,
            document: self.fit_document(document, plugins),
            go_plugins: self.list_go_plugins(plugins, &self.node.config.lua_dir, &plugins_in_use),
            plugins_in_use: Some(plugins_in_use),
            tested: list_tested_modules(plugins, tasks.keys()),
        })
    }

    /// The document with the values that these releases would get on this node.
    fn fit_document(&self, document: &Value, plugins: &WantedPlugins) -> Value {
        let schemas = self.node.schemas().of(plugins);
        let mut document = document.clone();
        self.imitate_cache(&mut document, &schemas);
        fit_to_schemas(document, &schemas)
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
