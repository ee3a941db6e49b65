//! Tests a list of plugins in a temporary Kong, before the running Kong gets the list. This module
//! gathers the inputs from the node; `kctl_kong::scratch::preflight` has the checks themselves.
//!
//! Throughout, `wanted` is the list of plugins to test, and `checks` names the plugins whose
//! existing configurations are tested too. [`Preflight`] is the requested level: `Parse` asks Kong
//! to parse the files, and the stricter `Boot` also starts it. The returned [`PreflightCheck`] is
//! the level that the test really reached.

pub(crate) mod boot_check;
mod existing_configs;
pub(crate) mod late_defaults;
mod next_start;
pub(crate) mod partials;
mod self_contained;
mod test_run;

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_kong::entities::schemas::SchemaStore;
use kctl_kong::scratch::preflight::{ExistingConfigs, is_about_configs};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::{ConfigChecks, Preflight};
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;

use self::existing_configs::read_existing_configs;
use self::partials::skip_unmerged;
use crate::changes::schema_change::has_kept_values;
use crate::health::unless_unresponsive;
use crate::node::KongNode;
use crate::notices::Notices;
use crate::render::ConfRenderer;

/// Runs preflights and rehearsals in temporary Kongs.
#[derive(Debug)]
pub(crate) struct ScratchTester {
    pub node: Arc<KongNode>,
    pub renderer: Arc<ConfRenderer>,
    /// Warnings for the node's status.
    notices: Arc<Mutex<Notices>>,
    /// The releases that have passed `check_defaults`, the check that Kong will have their default
    /// values. It is repeated just before their reload.
    with_checked_defaults: Mutex<BTreeMap<PluginName, Digest>>,
}

impl ScratchTester {
    pub fn new(
        node: &Arc<KongNode>,
        renderer: &Arc<ConfRenderer>,
        notices: &Arc<Mutex<Notices>>,
    ) -> Self {
        Self {
            node: node.clone(),
            renderer: renderer.clone(),
            notices: notices.clone(),
            with_checked_defaults: Mutex::default(),
        }
    }

    /// Tests the plugins of `wanted`, and the existing configurations of those in `checks`.
    pub(crate) async fn preflight(
        &self,
        wanted: &WantedPlugins,
        level: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        let reached = self.test_with_retry(wanted, level, checks).await?;
        // A Kong that reloads from a cached configuration may lack the new release's defaults.
        Box::pin(self.check_defaults(wanted, checks)).await?;
        Ok(reached)
    }

    /// Runs the test, and repeats it if an unknown schema may have decided the result.
    ///
    /// The test uses copies of the configurations, without the values that the new release has no
    /// field for and is allowed to drop. Finding these values needs the releases' schemas, which
    /// only a started Kong can provide. So a scratch Kong starts before the second test.
    async fn test_with_retry(
        &self,
        wanted: &WantedPlugins,
        level: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        // Clear the former warning that a change reverts edits of the declarative file.
        self.notices.lock().reverted_file = None;
        self.node.detect_version().await?;
        self.node.learn_running_schemas().await;

        let running = self.node.running_plugins();
        let mut plugin_lists = vec![wanted];
        let may_drop_only_defaults = checks.values().any(|check| !check.may_drop_values);
        if may_drop_only_defaults {
            // Only the running release's schema tells which values are defaults.
            plugin_lists.push(&running);
        }
        let unknown_before = count_unknown_schemas(&self.node.schemas(), &plugin_lists);

        let result = self.test_with_existing_configs(wanted, level, checks).await;
        let depends_on_schemas = match &result {
            // The declarative file may have a saved copy of values that an earlier change dropped.
            // Only the schema tells whether the new release gets them back.
            Ok(_) => has_kept_values(&self.node),
            Err(failure) => is_about_configs(&failure.code),
        };
        if depends_on_schemas {
            self.boot_to_learn_schemas(&plugin_lists).await;
            if count_unknown_schemas(&self.node.schemas(), &plugin_lists) < unknown_before {
                return self.test_with_existing_configs(wanted, level, checks).await;
            }
        }
        result
    }

    /// Starts a temporary Kong for each list that has a release whose schema is unknown.
    pub(crate) async fn boot_to_learn_schemas(&self, plugin_lists: &[&WantedPlugins]) {
        for plugins in plugin_lists {
            if self.node.schemas().count_unknown(plugins) > 0 {
                // The test saves the schemas. Its result does not matter here, and it must not
                // clear the warning about the checks that the preflight has skipped.
                let skipped = self.notices.lock().skipped_checks.clone();
                let _verdict = self.test_in_scratch(plugins, Preflight::Boot, &[]).await;
                if skipped.is_some() {
                    self.notices.lock().skipped_checks = skipped;
                }
            }
        }
    }

    /// Tests `wanted` with the configurations that the plugins in `checks` have in Kong.
    async fn test_with_existing_configs(
        &self,
        wanted: &WantedPlugins,
        level: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        let prepared = match self.node.read_prepared() {
            Ok(prepared) if !checks.is_empty() => prepared,
            // No plugin needs its configurations tested, or there are no settings to find them by.
            _ => return self.test_in_scratch(wanted, level, &[]).await,
        };

        // The agent's own setting may demand `Boot` although the request does not.
        let stricter_level = level.max(self.node.config.preflight);
        let reading = read_existing_configs(&self.node, &prepared, wanted, checks);
        let mut reading = Box::pin(reading);
        let mut answer = unless_unresponsive(&self.node, &prepared, &mut reading).await;
        // Workers that lack processor time look like hung ones, so wait until a request times out.
        if answer.is_none() && !is_rollback(checks) {
            answer = reading.await.ok().map(Ok);
        }
        let reason_to_skip = match answer {
            Some(Ok(configs)) => return self.test_with_partials(wanted, level, configs).await,
            Some(Err(failure)) if can_skip_configs(&failure, stricter_level, checks) => {
                format!("Kong's Admin API failed ({})", failure.code)
            }
            Some(Err(failure)) => return Err(failure),
            None => "Kong's workers did not answer".to_owned(),
        };

        // Test only the plugins. Failing instead could block the very release that repairs the
        // Admin API.
        let reached = self.test_in_scratch(wanted, level, &[]).await?;
        let names = Vec::from_iter(checks.keys().map(PluginName::as_str)).join(", ");
        let message =
            format!("{reason_to_skip}, so the configurations of {names} were not checked");
        self.notices.lock().skipped_checks = Some(Failure::new(Code::NO_PREFLIGHT, message));
        Ok(reached)
    }

    /// Tests `wanted` with `all_configs`. Warns if they lack the values of a partial, a block of
    /// values that several of Kong's configurations link to.
    async fn test_with_partials(
        &self,
        wanted: &WantedPlugins,
        level: Preflight,
        mut all_configs: Vec<ExistingConfigs>,
    ) -> Result<PreflightCheck, Failure> {
        let mut lacks_partials = false;
        for configs in &mut all_configs {
            lacks_partials |= skip_unmerged(configs);
        }
        let reached = self.test_in_scratch(wanted, level, &all_configs).await?;
        // `skipped_checks` holds only one warning. If Kong only parsed the files, it may already
        // hold the more important one: that Kong's start was skipped.
        if lacks_partials && reached != PreflightCheck::Parsed {
            let message = "kctl cannot resolve some partials, so their values were not checked";
            self.notices.lock().skipped_checks = Some(Failure::new(Code::NO_PREFLIGHT, message));
        }
        Ok(reached)
    }
}

fn count_unknown_schemas(schemas: &SchemaStore, plugin_lists: &[&WantedPlugins]) -> usize {
    plugin_lists
        .iter()
        .map(|plugins| schemas.count_unknown(plugins))
        .sum()
}

/// Whether the preflight may pass although reading the configurations ended with `failure`. Only a
/// rollback, or a test at the lenient level `Parse`, may do without them.
fn can_skip_configs(failure: &Failure, level: Preflight, checks: &ConfigChecks) -> bool {
    // An outage is transient, so the agent retries later instead of skipping the check.
    if failure.code == Code::DATABASE_UNREACHABLE {
        return false;
    }
    is_rollback(checks) || level == Preflight::Parse
}

fn is_rollback(checks: &ConfigChecks) -> bool {
    checks.values().all(|check| check.purpose.goes_back())
}
