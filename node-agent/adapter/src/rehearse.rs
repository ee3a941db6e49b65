//! Rehearses an upgrade on this node: sends the same requests through the former and the new
//! release, in temporary Kongs without a network. `kctl_kong::scratch::rehearsal` runs these Kongs.
//!
//! The rehearsal runs beside the preflight, the test that the new release loads. If it cannot run,
//! the preflight alone decides, and the report says why.
//!
//! A [`RehearsalPlan`] has the requests, and a declarative configuration (`document`) with their
//! routes. `fit_document` adapts its plugin configurations to the schemas of one side's releases.

mod change;
mod document;
mod obstacle;
mod proxy;
mod setup;
pub(crate) mod sides;

use kctl_kong::process::ProcessTree;
use kctl_kong::scratch::rehearsal::{ScratchSide, Setup};
use kctl_kong::scratch::share;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::{ConfigChecks, Preflight, RehearsalReports, RehearsedUpgrades};
use kctl_reconcile::wanted::WantedPlugins;
use kctl_rehearsal::compare::compare;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::planner::{Tasks, rewrite_configs};
use serde_json::Value;
use tokio::sync::Notify;

use self::document::fit_document;
use self::obstacle::{Obstacle, check_can_rehearse, explain_failed_start};
use self::setup::{add_node_settings, list_go_plugins, list_plugins_in_use, list_tested_modules};
use crate::conf_edit::edit_conf_for;
use crate::entities::plan_rehearsal;
use crate::node::KongNode;
use crate::preflight::ScratchTester;
use crate::preflight::late_defaults::read_prepared_if_cached;
use crate::preflight::partials::merge_edited_configs;
use crate::scratch_kong::ScratchKong;

impl ScratchTester {
    pub(crate) async fn preflight_with_rehearsal(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
        rehearsal: RehearsedUpgrades<'_>,
    ) -> Result<(PreflightCheck, RehearsalReports), Failure> {
        self.node.detect_version().await?;
        // A failed preflight cancels the rehearsal, because the change fails anyway.
        let cancel = rehearsal.cancel.child_token();
        let preflight_ended = Notify::new();
        let preflight = async {
            let result = self.preflight(wanted, mode, checks).await;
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
        rehearsal: RehearsedUpgrades<'_>,
        preflight_ended: &Notify,
    ) -> RehearsalReports {
        let plan = match plan_for_node(&self.node, wanted, rehearsal).await {
            Ok(plan) => plan,
            Err(failure) => {
                return report_obstacle(&failure.into(), &RehearsalPlan::default(), rehearsal);
            }
        };
        if plan.requests.is_empty() {
            // No Kong has to start. A comparison of no runs still reports what the plan left out.
            return compare(&plan, rehearsal.tasks, &[], &[]).reports;
        }

        let known_schemas = self.node.schemas().of(wanted);
        let document = fit_document(&self.node, plan.document_of_new_side(), &known_schemas);
        let mut result = self
            .compare_releases(&plan, &document, wanted, rehearsal)
            .await;

        // The schema of a new release is unknown until some Kong has loaded it, so `document` may
        // be wrong in two ways. It may have values that keep the release from starting.
        let has_failed_to_start = matches!(result, Err(Obstacle::Start(ScratchSide::New, ..)));
        // Or the temporary Kong fills in new defaults that this node would lack. That happens if it
        // reloads its configuration from a cache, as a data plane does.
        let reloads_from_cache = || read_prepared_if_cached(&self.node).is_some();
        // In either case, learn the schema, and rehearse again if it changes the document.
        if has_failed_to_start || reloads_from_cache() {
            // The preflight usually learns the schema. Only otherwise does another Kong boot.
            preflight_ended.notified().await;
            self.boot_to_learn_schemas(&[wanted]).await;
            let learnt_schemas = self.node.schemas().of(wanted);
            let refitted = fit_document(&self.node, plan.document_of_new_side(), &learnt_schemas);
            if refitted != document {
                result = self
                    .compare_releases(&plan, &refitted, wanted, rehearsal)
                    .await;
            }
        }
        result.unwrap_or_else(|obstacle| report_obstacle(&obstacle, &plan, rehearsal))
    }

    async fn compare_releases(
        &self,
        plan: &RehearsalPlan,
        new_document: &Value,
        wanted: &WantedPlugins,
        RehearsedUpgrades { before, tasks, .. }: RehearsedUpgrades<'_>,
    ) -> Result<RehearsalReports, Obstacle> {
        let node = &self.node;
        check_can_rehearse(node)?;
        let former_document = fit_document(node, &plan.document, &node.schemas().of(before));
        let former = set_up_releases(node, plan, former_document, before, tasks)?;
        let new = set_up_releases(node, plan, new_document.clone(), wanted, tasks)?;
        let scratch = self.scratch_kong(&new.conf, wanted).await?;
        let rehearser = scratch.rehearser();
        match rehearser.compare(&former, &new, plan, tasks).await {
            Ok(comparison) => Ok(comparison.reports),
            Err((side, error)) => Err(explain_failed_start(side, error, plan)),
        }
    }

    /// `conf` is the text of a kong.conf that lists `plugins`.
    async fn scratch_kong(
        &self,
        conf: &[u8],
        plugins: &WantedPlugins,
    ) -> Result<ScratchKong<'_>, Failure> {
        let tree = ProcessTree::of(self.node.prefix());
        let prepared = self.node.read_prepared()?;
        let command = self
            .renderer
            .infer_command(conf, &prepared, plugins, tree.as_ref())
            .await?;
        Ok(ScratchKong::new(&self.node, command).await)
    }
}

async fn plan_for_node(
    node: &KongNode,
    wanted: &WantedPlugins,
    rehearsal: RehearsedUpgrades<'_>,
) -> Result<RehearsalPlan, Failure> {
    let prepared = node.read_prepared()?;
    let mut plan = plan_rehearsal(node, &prepared, rehearsal.tasks).await?;
    // The new release gets the values that the user has edited in the declarative file for it.
    let edited = Box::pin(merge_edited_configs(node, &prepared, wanted)).await?;
    rewrite_configs(&mut plan, &edited);
    Ok(add_node_settings(node, plan, &prepared))
}

fn set_up_releases(
    node: &KongNode,
    plan: &RehearsalPlan,
    document: Value,
    plugins: &WantedPlugins,
    tasks: &Tasks,
) -> Result<Setup, Failure> {
    let (_, conf) = edit_conf_for(node, plugins)?;
    let plugins_in_use = list_plugins_in_use(plan, &node.dialect());
    Ok(Setup {
        conf,
        document,
        go_plugins: list_go_plugins(node, plugins, &node.config.lua_dir, &plugins_in_use),
        plugins_in_use: Some(plugins_in_use),
        tested: list_tested_modules(plugins, tasks.keys()),
    })
}

/// Reports each plugin as not rehearsed, unless it is known to have no configuration.
fn report_obstacle(
    obstacle: &Obstacle,
    plan: &RehearsalPlan,
    rehearsal: RehearsedUpgrades<'_>,
) -> RehearsalReports {
    let mut reports = RehearsalReports::new();
    for plugin in rehearsal.tasks.keys() {
        let coverage = plan.coverage.get(plugin);
        let report = match coverage.map(|coverage| coverage.configurations) {
            Some(0) => RehearsalReport::default(),
            // If the planning has failed, the configurations were not counted.
            count => RehearsalReport::not_rehearsed(count.unwrap_or(0), obstacle.to_string()),
        };
        reports.insert(plugin.clone(), report);
    }
    reports
}
