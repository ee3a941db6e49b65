//! Runs one *preflight*: a test of the edited kong.conf in a *scratch* (temporary) prefix, before
//! the running Kong gets it. The scratch Kong has the variables and the limits of this node.
//!
//! `wanted` is the list of plugins to test, and `prepared` has the settings from the last
//! `kong prepare`. An *entity* is a stored configuration of a plugin.

use std::path::Path;

use futures_util::future::join;
use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::conf::effective;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::process::{ProcessTree, start_environment};
use kctl_kong::scratch::launcher::Launcher;
use kctl_kong::scratch::preflight::{Checked, ExistingConfigs, PreflightRunner};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use crate::entities::warn_of_way_back;
use crate::health::database::find_outage;
use crate::health::unless_unresponsive;
use crate::{Kong, entities};

impl Kong {
    /// Tests the plugins of `wanted` and their `existing_configs` in a scratch prefix.
    pub(super) async fn test_in_scratch(
        &self,
        wanted: &WantedPlugins,
        mode: Preflight,
        existing_configs: &[ExistingConfigs],
    ) -> Result<PreflightCheck, Failure> {
        let dialect = self.node.detect_version().await?;
        let (conf, edited) = self.read_and_edit_conf(&self.change_for(wanted))?;
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(PreflightCheck::Skipped);
        }
        self.test_servers(wanted, &edited).await?;

        let tree = ProcessTree::of(self.node.prefix());
        let prepared = self.node.read_prepared().ok();
        let cli = self.node.cli(tree.as_ref())?;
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
        let environment = entities::add_licence(&self.node, environment).await;

        let directory = self.node.working_dir();
        let declarative_file = prepared
            .as_ref()
            .and_then(|prepared| entities::declarative_file_path(&self.node, prepared));
        let new_declarative_text = self.edit_declarative_text(wanted, existing_configs)?;
        let schemas = self.node.schemas();
        let runner = PreflightRunner {
            declarative_file: declarative_file.as_deref(),
            new_declarative_text: new_declarative_text.as_deref(),
            save_schemas: Some((&schemas, wanted)),
            existing_configs,
            ..self.preflight_runner(&cli, &environment, &directory, mode)
        };

        let quick_test = self.try_quick_test(&runner, &edited, wanted, prepared.as_ref());
        let result = match quick_test.await {
            Some(result) => result,
            None => runner.test_change(&edited, &conf.text).await,
        };
        match result {
            Ok(checked) => Ok(self.record_skipped_checks(checked)),
            Err(failure) => Err(self.attribute_database_failure(failure).await),
        }
    }

    /// The text of the declarative file without the values that the new releases have no field for;
    /// `None` to test the file unchanged.
    fn edit_declarative_text(
        &self,
        wanted: &WantedPlugins,
        existing_configs: &[ExistingConfigs],
    ) -> Result<Option<String>, Failure> {
        // `has_unknown_fields` marks such a value that kctl may not drop. It must stay in the file,
        // so that Kong rejects the change.
        let must_keep_value = existing_configs
            .iter()
            .any(|configs| configs.has_unknown_fields);
        if must_keep_value {
            return Ok(None);
        }
        Ok(self.fit_declarative_file(wanted)?.map(|(_, text)| text))
    }

    /// Tests without Kong's bundled plugins, which is faster. That is enough for an upgrade that
    /// can affect neither configurations nor other plugins. Returns `None` if the full test is
    /// needed.
    async fn try_quick_test(
        &self,
        runner: &PreflightRunner<'_>,
        edited: &[u8],
        wanted: &WantedPlugins,
        prepared: Option<&KongEnv>,
    ) -> Option<Result<Checked, Failure>> {
        // Only a Kong that was prepared before can have plugins to upgrade.
        let prepared = prepared?;
        let is_enough = are_known_to_be_unused(runner.existing_configs)
            && self.is_self_contained_upgrade(wanted, prepared);
        if !is_enough {
            return None;
        }
        let quick_test = runner.test_without_bundled_plugins(edited, wanted);
        // Meanwhile test nginx's configuration, whose result is cached for the reload.
        let (result, ()) = join(quick_test, self.test_nginx_ahead(prepared)).await;
        result
    }

    /// Tells an outage of Kong's database from a fault of the release. Other failures pass through.
    async fn attribute_database_failure(&self, failure: Failure) -> Failure {
        if failure.code != Code::DATABASE_UNREACHABLE {
            return failure;
        }
        if let Some(outage) = find_outage(&self.node).await {
            return outage;
        }
        // The running Kong reaches its database, so the error is about another database that the
        // plugin uses.
        Failure {
            code: Code::PREFLIGHT_FAILED,
            ..failure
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
        entities::read_declared_plugins(&self.node, prepared)?;

        let entities_check = entities::check_reload_keeps_entities(&self.node, prepared, wanted);
        // The check needs Kong's workers, so it is skipped if they do not answer.
        if let Some(result) = unless_unresponsive(&self.node, prepared, entities_check).await {
            self.notices.set_reverted_file(warn_of_way_back(&result?));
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
        // Remember whether Kong gets settings from variables that the agent cannot see.
        self.node.environment.record_visibility(&start_variables);
        Ok(environment)
    }

    /// Records what a passed preflight could not check, for the node's status.
    /// Returns the check that did run.
    pub(crate) fn record_skipped_checks(&self, checked: Checked) -> PreflightCheck {
        let check = checked.check;
        self.notices.set_skipped_checks(checked.into_warning());
        check
    }

    /// The settings of Kong's next start that are not in kong.conf: those that only the prepared
    /// configuration has, overridden by `start_variables`. Adds the licence for a scratch Kong.
    pub(crate) async fn next_start_environment(
        &self,
        cli: &Cli,
        conf: &ConfFile,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> Result<Environment, Failure> {
        let start_variables = &cli.identity.without_root_variables(start_variables);
        let Ok(prepared) = self.node.read_prepared() else {
            return Ok(start_variables.clone());
        };
        let edited = self.apply_change(conf, &self.change_for(wanted))?;
        let managed_keys = self.changing_keys(&edited, wanted, &prepared)?;
        let renderer = effective::Renderer {
            cli,
            prefix: self.node.prefix(),
            timeout: self.node.limits.command,
            managed_keys: &managed_keys,
        };
        let (mut differing_keys, _) = renderer.render(&edited, start_variables, &prepared).await?;

        // These keys would lose their prepared values. Preserve those, unless kong.conf sets the
        // key. A key that an older Kong did not know has no prepared value, and keeps its default.
        differing_keys.retain(|key| conf.conf.get(key).is_none() && prepared.get(key).is_some());
        let mut environment = prepared.as_environment(&differing_keys);
        environment.extend(start_variables.clone());
        Ok(entities::add_licence(&self.node, environment).await)
    }

    /// A preflight of the plugins alone, with this node's limits. Callers add the configurations.
    pub(crate) fn preflight_runner<'a>(
        &'a self,
        cli: &'a Cli,
        environment: &'a Environment,
        directory: &'a Path,
        mode: Preflight,
    ) -> PreflightRunner<'a> {
        let stricter_mode = mode.max(self.node.config.preflight);
        PreflightRunner::new(
            self.launcher(cli, environment, directory),
            stricter_mode.into(),
        )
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
            dialect: self.node.dialect(),
            prefix: self.node.prefix(),
            working_dir,
            environment,
            timeout: self.node.limits.command,
            required_memory: self.node.limits.scratch_memory,
        }
    }
}

/// Whether the Admin API was asked about the changed plugins, and has no configuration of any.
fn are_known_to_be_unused(existing_configs: &[ExistingConfigs]) -> bool {
    !existing_configs.is_empty() && existing_configs.iter().all(is_known_to_be_unused)
}

fn is_known_to_be_unused(configs: &ExistingConfigs) -> bool {
    let was_admin_api_asked = configs.node_api.is_some();
    was_admin_api_asked && configs.entities.is_empty()
}
