//! Gathers the inputs of a *preflight* from this node, and runs it. A preflight tests a list of
//! plugins in a *scratch* (temporary) prefix, before the running Kong gets the list.
//! `scratch/preflight.rs` has the checks themselves.
//!
//! The work has three layers, each of which calls the next:
//!
//! 1. [`Kong::run_preflight`] repeats the test if it lacked a schema that may change the result.
//! 2. [`Kong::test_with_existing_configs`] reads the configurations of the plugins that change.
//! 3. [`Kong::test_in_scratch`] checks that a reload would keep the node's other settings, and then
//!    tests the edited kong.conf in a scratch prefix.
//!
//! Throughout, `wanted` is the list of plugins to test, and `checks` names the plugins whose
//! existing configurations (*entities*) are tested too. To *fit* a configuration to a release is to
//! drop the values that the release has no field for, where that is allowed. `prepared` has the
//! settings from the last `kong prepare`.

use std::path::Path;

use futures_util::future::join;
use kctl_agent_core::gateway::{ConfigChecks, Preflight};
use kctl_agent_core::wanted::WantedPlugins;
use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::conf::effective;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::process::{ProcessTree, start_environment};
use kctl_kong::scratch::launcher::Launcher;
use kctl_kong::scratch::preflight::{
    Checked, ExistingConfigs, HiddenFields, PreflightRunner, is_about_configs,
};
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Failure, PreflightCheck};

use crate::Kong;

/// Whether the Admin API was asked about the changed plugins, and has no configuration of any.
fn are_known_to_be_unused(existing_configs: &[ExistingConfigs]) -> bool {
    !existing_configs.is_empty()
        && existing_configs
            .iter()
            .all(|configs| configs.node_api.is_some() && configs.entities.is_empty())
}

impl Kong {
    /// Tests the plugins of `wanted`, and the existing configurations of those in `checks`.
    ///
    /// The test uses copies of the configurations, without the values that the new release has no
    /// field for and is allowed to drop. Finding these values needs the releases' schemas, which
    /// only a started Kong can provide. So if the first result may be due to a missing schema, this
    /// starts a scratch Kong to learn the schema, and tests again.
    pub(super) async fn run_preflight(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        checks: &ConfigChecks,
    ) -> Result<PreflightCheck, Failure> {
        self.detect_version().await?;
        self.learn_running_schemas().await;

        let running = self.running_plugins();
        let mut plugin_lists = vec![wanted];
        // A rollback may drop any value, but other changes only defaults. Only the schema of the
        // running release tells which values those are.
        if checks.values().any(|check| !check.may_drop_values) {
            plugin_lists.push(&running);
        }
        let unknown_before = self.count_unknown_schemas(&plugin_lists);

        let result = self.test_with_existing_configs(wanted, mode, checks).await;
        let depends_on_schemas = match &result {
            // The declarative file may keep values that an earlier change has dropped.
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
        let schemas = self.schemas();
        plugin_lists
            .iter()
            .map(|plugins| schemas.count_unknown(plugins))
            .sum()
    }

    pub(super) async fn boot_to_learn_schemas(&self, plugin_lists: &[&WantedPlugins]) {
        for plugins in plugin_lists {
            if self.schemas().count_unknown(plugins) > 0 {
                // The boot check saves the schemas. Its verdict does not matter here.
                let _verdict = self.test_in_scratch(plugins, Preflight::Boot, &[]).await;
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
        let prepared = match self.read_prepared() {
            Ok(prepared) if !checks.is_empty() => prepared,
            // No plugin needs its configurations tested, or there are no settings to find them by.
            _ => return self.test_in_scratch(wanted, mode, &[]).await,
        };

        let reading = self.read_existing_configs(&prepared, wanted, checks);
        let reason = match self.unless_unresponsive(&prepared, reading).await {
            Some(Ok(configs)) => return self.test_in_scratch(wanted, mode, &configs).await,
            Some(Err(failure)) if !self.can_skip_configs(&failure, mode, checks) => {
                return Err(failure);
            }
            Some(Err(failure)) => format!("Kong's Admin API failed ({})", failure.code),
            None => "Kong's workers did not answer".to_owned(),
        };

        // Go on without the configurations: the new release may be the fix for the Admin API.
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
        let only_parses = mode.max(self.config.preflight) == Preflight::Parse;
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
        let node_api = self.admin_api(prepared);
        let names: Vec<_> = checks.keys().collect();
        let entities_by_plugin = match &node_api {
            Some(api) => api.entities_of(&names).await?,
            // A node without an Admin API may have cached its configuration on disk.
            None => names
                .iter()
                .map(|name| config_cache::entities(self.prefix(), prepared, name.as_str()))
                .collect(),
        };

        let mut all_configs = Vec::new();
        for ((plugin, check), entities) in checks.iter().zip(entities_by_plugin) {
            let mut configs = ExistingConfigs {
                entities,
                secrets: check.secrets.clone(),
                node_api: node_api.clone(),
                hidden: HiddenFields::new(),
                has_unknown_fields: false,
            };
            self.fit_entities(plugin, wanted, check, &mut configs);
            all_configs.push(configs);
        }
        Ok(all_configs)
    }

    /// Tests the plugins of `wanted` and their `existing_configs` in a scratch prefix.
    async fn test_in_scratch(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        existing_configs: &[ExistingConfigs],
    ) -> Result<PreflightCheck, Failure> {
        let dialect = self.detect_version().await?;
        let (conf, edited) = self.read_and_edit_conf(&self.change_for(wanted))?;
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(PreflightCheck::Skipped);
        }
        self.test_servers(wanted, &edited).await?;

        let tree = ProcessTree::of(self.prefix());
        let prepared = self.read_prepared().ok();
        let cli = self.cli(tree.as_ref())?;
        let environment = match &prepared {
            Some(prepared) => {
                self.check_reload_is_safe(wanted, &conf, prepared, tree.as_ref())
                    .await?;
                self.infer_checked_environment(&cli, &edited, prepared, wanted, tree.as_ref())
                    .await?
            }
            // Kong was never started here, so there are no running settings to preserve.
            None => Environment::new(),
        };

        let directory = self.working_dir();
        let declarative_file = prepared
            .as_ref()
            .and_then(|prepared| self.declarative_file_path(prepared));
        // Normally, test the declarative file without the values that the new release has no field
        // for. But if one of these values must not be dropped, test the unchanged file, so that
        // Kong rejects it.
        let new_declarative_text = if existing_configs
            .iter()
            .any(|configs| configs.has_unknown_fields)
        {
            None
        } else {
            self.fit_declarative_file(wanted)?.map(|(_, text)| text)
        };
        let schemas = self.schemas();
        let runner = PreflightRunner {
            declarative_file: declarative_file.as_deref(),
            new_declarative_text: new_declarative_text.as_deref(),
            save_schemas: Some((&schemas, wanted)),
            existing_configs,
            ..self.preflight_runner(&cli, &environment, &directory, mode)
        };

        // Without its bundled plugins, a scratch Kong starts sooner. That test is enough for an
        // upgrade that can affect neither configurations nor other plugins.
        let mut quick_result = None;
        if are_known_to_be_unused(existing_configs)
            && let Some(prepared) = &prepared
            && self.is_self_contained_upgrade(wanted, prepared)
        {
            let quick_test = runner.test_without_bundled_plugins(&edited, wanted);
            // Meanwhile test nginx's configuration, whose result is cached for the reload.
            (quick_result, ()) = join(quick_test, self.test_nginx_ahead(prepared)).await;
        }
        let result = match quick_result {
            Some(result) => result,
            // The quick test did not apply, or reached no verdict.
            None => runner.test_change(&edited, &conf.text).await,
        };

        match result {
            Ok(checked) => Ok(self.record_skipped_checks(checked)),
            // If the running Kong reaches its database, the error is about another database that
            // the plugin uses. That is a failure of the release, not an outage.
            Err(failure) if failure.code == Code::DATABASE_UNREACHABLE => {
                Err(self.find_outage().await.unwrap_or(Failure {
                    code: Code::PREFLIGHT_FAILED,
                    ..failure
                }))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Checks that Kong can load `wanted` without losing entities or taking other edits of
    /// kong.conf.
    async fn check_reload_is_safe(
        &self,
        wanted: &WantedPlugins,
        conf: &ConfFile,
        prepared: &KongEnv,
        tree: Option<&ProcessTree>,
    ) -> Result<(), Failure> {
        // Kong would reject the reload if its declarative configuration cannot be read.
        self.read_declared_plugins(prepared)?;

        let entities_check = self.check_reload_keeps_entities(prepared, &wanted.unlisted);
        // The check needs Kong's workers, so it is skipped if they do not answer.
        if let Some(result) = self.unless_unresponsive(prepared, entities_check).await {
            result?;
        }
        self.check_can_restart(prepared, tree)?;
        self.check_conf_is_in_effect(conf, prepared, wanted)
    }

    /// Infers the variables that Kong's commands need. Fails if Kong's own variables would override
    /// the edit, or if the commands would render another configuration for nginx.
    async fn infer_checked_environment(
        &self,
        cli: &Cli,
        edited: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        tree: Option<&ProcessTree>,
    ) -> Result<Environment, Failure> {
        let start_variables = start_environment::of(tree);
        start_environment::check_no_override(&start_variables, wanted)?;

        let master = tree.map(|tree| tree.master);
        let environment = self
            .infer_environment(cli, edited, prepared, wanted, master)
            .await?;
        if let Some(tree) = tree {
            self.check_keeps_nginx_conf(cli, tree)?;
        }
        self.installation
            .environment()
            .record_visibility(&start_variables);
        Ok(environment)
    }

    /// Records what a passed preflight could not check, for the node's status.
    /// Returns the check that did run.
    pub(super) fn record_skipped_checks(&self, checked: Checked) -> PreflightCheck {
        let check = checked.check;
        self.notices.set_skipped_checks(checked.into_warning());
        check
    }

    /// The settings of Kong's next start that are not in kong.conf: those that only the prepared
    /// configuration has, overridden by `start_variables`.
    pub(crate) async fn next_start_environment(
        &self,
        cli: &Cli,
        conf: &ConfFile,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> Result<Environment, Failure> {
        let start_variables = &cli.identity.without_root_variables(start_variables);
        let Ok(prepared) = self.read_prepared() else {
            return Ok(start_variables.clone());
        };
        let edited = self.apply_change(conf, &self.change_for(wanted))?;
        let managed_keys = self.changing_keys(&edited, wanted, &prepared)?;
        let renderer = effective::Renderer {
            cli,
            prefix: self.prefix(),
            timeout: self.limits.command,
            managed_keys: &managed_keys,
        };
        let (mut differing_keys, _) = renderer.render(&edited, start_variables, &prepared).await?;

        // An older Kong may have prepared the prefix. Settings that it did not know keep their
        // defaults.
        differing_keys.retain(|key| conf.conf.get(key).is_none() && prepared.get(key).is_some());
        let mut environment = prepared.as_environment(&differing_keys);
        environment.extend(start_variables.clone());
        Ok(environment)
    }

    /// A preflight of the plugins alone, with this node's limits. Callers add the configurations.
    pub(crate) fn preflight_runner<'a>(
        &'a self,
        cli: &'a Cli,
        environment: &'a Environment,
        directory: &'a Path,
        mode: Preflight,
    ) -> PreflightRunner<'a> {
        let mode = mode.max(self.config.preflight);
        PreflightRunner::new(self.launcher(cli, environment, directory), mode.into())
    }

    /// What starts scratch Kongs on this node, with its limits.
    pub(crate) fn launcher<'a>(
        &'a self,
        cli: &'a Cli,
        environment: &'a Environment,
        working_dir: &'a Path,
    ) -> Launcher<'a> {
        Launcher {
            cli,
            dialect: self.dialect(),
            prefix: self.prefix(),
            working_dir,
            environment,
            timeout: self.limits.command,
            required_memory: self.limits.scratch_memory,
        }
    }
}
