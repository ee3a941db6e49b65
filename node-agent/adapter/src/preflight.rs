//! Gathers the inputs of a *preflight* from this node, and runs it. A preflight tests a list of
//! plugins in a *scratch* (temporary) prefix, before the running Kong gets the list.
//! `scratch/preflight.rs` has the checks themselves.
//!
//! The work has three layers, each of which calls the next:
//!
//! 1. [`Kong::test_with_schemas`] repeats the test if it lacked a schema that may change the result.
//! 2. [`Kong::test_with_existing_configs`] reads the configurations of the plugins that change.
//! 3. [`Kong::test_in_scratch`] checks that a reload would keep the node's other settings, and then
//!    tests the edited kong.conf in a scratch prefix.
//!
//! Throughout, `wanted` is the list of plugins to test, and `checks` names the plugins whose
//! existing configurations (*entities*) are tested too. To *fit* a configuration to a release is to
//! drop the values that the release has no field for, where that is allowed. `prepared` has the
//! settings from the last `kong prepare`.

pub(crate) mod boot_check;
pub(crate) mod late_defaults;
pub(crate) mod next_start;
mod partials;
pub(crate) mod self_contained;
mod test_run;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::scratch::preflight::{ExistingConfigs, HiddenFields, is_about_configs};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::{ConfigChecks, Preflight};
use kctl_reconcile::wanted::WantedPlugins;

use crate::health::unless_unresponsive;
use crate::{Kong, entities};

impl Kong {
    /// Tests the plugins of `wanted`, and the existing configurations of those in `checks`.
    pub(crate) async fn run_preflight(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        let check = self.test_with_schemas(wanted, mode, checks).await?;
        Box::pin(self.check_defaults(wanted, checks)).await?;
        Ok(check)
    }

    /// The test uses copies of the configurations, without the values that the new release has no
    /// field for and is allowed to drop. Finding these values needs the releases' schemas, which
    /// only a started Kong can provide. So if the first result may be due to a missing schema, this
    /// starts a scratch Kong to learn the schema, and tests again.
    async fn test_with_schemas(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        self.notices.set_reverted_file(None);
        self.node.detect_version().await?;
        self.learn_running_schemas().await;

        let running = self.node.running_plugins();
        let mut plugin_lists = vec![wanted];
        // Without `may_drop_values`, a value may be dropped only if it is the running release's
        // default. So that release's schema is needed too.
        if checks.values().any(|check| !check.may_drop_values) {
            plugin_lists.push(&running);
        }
        let unknown_before = self.count_unknown_schemas(&plugin_lists);

        let result = self.test_with_existing_configs(wanted, mode, checks).await;
        let depends_on_schemas = match &result {
            // The declarative file may have a saved copy of values that an earlier change dropped.
            // Only the schema tells whether the new release gets them back.
            Ok(_) => self.has_kept_values(),
            Err(failure) => is_about_configs(&failure.code),
        };
        if depends_on_schemas {
            self.boot_to_learn_schemas(&plugin_lists).await;
            if self.count_unknown_schemas(&plugin_lists) < unknown_before {
                return self.test_with_existing_configs(wanted, mode, checks).await;
            }
        }
        result
    }

    fn count_unknown_schemas(&self, plugin_lists: &[&WantedPlugins]) -> usize {
        let schemas = self.node.schemas();
        plugin_lists
            .iter()
            .map(|plugins| schemas.count_unknown(plugins))
            .sum()
    }

    pub(crate) async fn boot_to_learn_schemas(&self, plugin_lists: &[&WantedPlugins]) {
        for plugins in plugin_lists {
            if self.node.schemas().count_unknown(plugins) > 0 {
                // The boot check saves the schemas. Its verdict does not matter here, and it makes
                // up for no check that the preflight has skipped.
                let skipped = self.notices.skipped_checks();
                let _verdict = self.test_in_scratch(plugins, Preflight::Boot, &[]).await;
                if skipped.is_some() {
                    self.notices.set_skipped_checks(skipped);
                }
            }
        }
    }

    /// Tests `wanted` with the configurations that the plugins in `checks` have in Kong.
    async fn test_with_existing_configs(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        let prepared = match self.node.read_prepared() {
            Ok(prepared) if !checks.is_empty() => prepared,
            // No plugin needs its configurations tested, or there are no settings to find them by.
            _ => return self.test_in_scratch(wanted, mode, &[]).await,
        };

        let reading = self.read_existing_configs(&prepared, wanted, checks);
        let reason_to_skip = match unless_unresponsive(&self.node, &prepared, reading).await {
            Some(Ok(configs)) => return self.test_readable_values(wanted, mode, configs).await,
            Some(Err(failure)) if self.can_skip_configs(&failure, mode, checks) => {
                format!("Kong's Admin API failed ({})", failure.code)
            }
            Some(Err(failure)) => return Err(failure),
            None => "Kong's workers did not answer".to_owned(),
        };
        self.test_skipping_configs(wanted, mode, checks, &reason_to_skip)
            .await
    }

    /// Tests `wanted` with `all_configs`, and warns if they lack the values of a partial.
    async fn test_readable_values(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        mut all_configs: Vec<ExistingConfigs>,
    ) -> Result<PreflightCheck, Failure> {
        let mut lacks_partials = false;
        for configs in &mut all_configs {
            lacks_partials |= partials::skip_unmerged(configs);
        }
        let check = self.test_in_scratch(wanted, mode, &all_configs).await?;
        // After mere parsing, a warning about the skipped start matters more.
        if lacks_partials && check != PreflightCheck::Parsed {
            let message = "kctl cannot resolve some partials, so their values were not checked";
            self.notices
                .set_skipped_checks(Some(Failure::new(Code::NO_PREFLIGHT, message)));
        }
        Ok(check)
    }

    /// Tests only the plugins, and warns that their configurations could not be read. Failing
    /// instead could block the very release that repairs the Admin API.
    async fn test_skipping_configs(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
        reason: &str,
    ) -> Result<PreflightCheck, Failure> {
        let check = self.test_in_scratch(wanted, mode, &[]).await?;
        let names: Vec<&str> = checks.keys().map(PluginName::as_str).collect();
        let message = format!(
            "{reason}, so the configurations of {} were not checked",
            names.join(", ")
        );
        self.notices
            .set_skipped_checks(Some(Failure::new(Code::NO_PREFLIGHT, message)));
        Ok(check)
    }

    /// Whether the preflight may pass although reading the configurations ended with `failure`.
    fn can_skip_configs(&self, failure: &Failure, mode: Preflight, checks: &ConfigChecks) -> bool {
        // An outage is transient, so the agent retries later instead of skipping the check.
        if failure.code == Code::DATABASE_UNREACHABLE {
            return false;
        }
        let is_rollback = checks.values().all(|check| check.goes_back);
        // The stricter of the requested mode and the node's configured one applies.
        let only_parses = mode.max(self.node.config.preflight) == Preflight::Parse;
        is_rollback || only_parses
    }

    /// Reads the configurations of each plugin in `checks`, as its release in `wanted` would get
    /// them.
    async fn read_existing_configs(
        &self,
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        checks: &ConfigChecks,
    ) -> Result<Vec<ExistingConfigs>, Failure> {
        let node_api = self.node.admin_api(prepared);
        let names: Vec<_> = checks.keys().collect();
        let entities_by_plugin = match &node_api {
            Some(api) => api.entities_of(&names).await?,
            // A node without an Admin API may have cached its configuration on disk.
            None => names
                .iter()
                .map(|name| config_cache::entities(self.node.prefix(), prepared, name.as_str()))
                .collect(),
        };

        let coming = entities::find_coming_configs(&self.node, prepared, wanted).await;
        let mut all_configs = Vec::new();
        for ((plugin, check), mut entities) in checks.iter().zip(entities_by_plugin) {
            // The declarative file replaces these, and the preflight parses that file.
            entities.retain(|entity| !coming.contains_key(&entity.id));
            Box::pin(self.merge_partials(prepared, &mut entities)).await?;
            let mut configs = ExistingConfigs {
                entities,
                node_api: node_api.clone(),
                hidden: HiddenFields::new(),
                has_unknown_fields: false,
            };
            self.fit_entities(plugin, wanted, check, &mut configs);
            all_configs.push(configs);
        }
        Ok(all_configs)
    }
}
