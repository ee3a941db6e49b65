//! Runs one test of the edited kong.conf in a temporary Kong, before the running Kong gets it.
//!
//! `wanted` is the list of plugins to test, and `prepared` has the settings from the last
//! `kong prepare`.

use futures_util::future::join;
use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::process::{ProcessTree, start_environment};
use kctl_kong::scratch::preflight::{
    ExistingConfigs, PreflightDepth, PreflightRunner, QuickTestOutcome,
};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use super::ScratchTester;
use super::self_contained::is_self_contained_upgrade;
use crate::changes::preconditions::check_conf_is_in_effect;
use crate::changes::restart::check_can_restart;
use crate::changes::schema_change::fit_declarative_file;
use crate::conf_edit::edit_conf_for;
use crate::entities::{
    check_reload_keeps_entities, declarative_file_path, read_declared_plugins, warn_of_revert,
};
use crate::health::database::find_outage;
use crate::health::unless_unresponsive;
use crate::render::KongCommand;
use crate::scratch_kong::ScratchKong;
use crate::servers::checks::test_servers;

impl ScratchTester {
    /// Tests the plugins of `wanted`, and the configurations that Kong has of them, in a temporary
    /// prefix. `requested_check` says whether `kong config parse` may be enough, or a Kong must
    /// start. Returns the check that really ran, which differs if the node lacks memory, say.
    pub(super) async fn test_in_scratch(
        &self,
        wanted: &WantedPlugins,
        requested_check: Preflight,
        existing_configs: &[ExistingConfigs],
    ) -> Result<PreflightCheck, Failure> {
        let dialect = self.node.detect_version().await?;
        let (current, edited) = edit_conf_for(&self.node, wanted)?;
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(PreflightCheck::Skipped);
        }
        test_servers(&self.node, wanted, &edited).await?;

        let tree = ProcessTree::of(self.node.prefix());
        let prepared = self.node.read_prepared().ok();
        let declarative_file = prepared
            .as_ref()
            .and_then(|prepared| declarative_file_path(&self.node, prepared));
        let cli = self.node.cli(tree.as_ref())?;
        let environment = match &prepared {
            Some(prepared) => {
                self.check_reload_is_safe(wanted, &current, prepared, tree.as_ref())
                    .await?;
                self.infer_checked_environment(&cli, &edited, prepared, wanted, tree.as_ref())
                    .await?
            }
            // Kong was never started here, so there are no running settings to preserve.
            None => Environment::new(),
        };
        let scratch = ScratchKong::new(&self.node, KongCommand { cli, environment }).await;

        // Normally Kong is tested with a copy of its declarative file that is adapted to the new
        // schemas. But if the caller has found a configured value that the new release has no field
        // for and that must not be lost, the file is tested unchanged, so that Kong rejects it.
        let must_keep_values = existing_configs
            .iter()
            .any(|configs| configs.has_unknown_fields);
        let new_declarative_text = if must_keep_values {
            None
        } else {
            fit_declarative_file(&self.node, wanted)?.map(|(_, text)| text)
        };
        let schemas = self.node.schemas();
        let runner = PreflightRunner {
            declarative_file: declarative_file.as_deref(),
            new_declarative_text: new_declarative_text.as_deref(),
            save_schemas: Some((&schemas, wanted)),
            existing_configs,
            ..scratch.runner(requested_check)
        };

        // An upgrade that can affect neither configurations nor other plugins needs no test with
        // Kong's bundled plugins, which saves time.
        if let Some(prepared) = &prepared
            && are_known_to_be_unused(existing_configs)
            && is_self_contained_upgrade(&self.node, wanted, prepared)
        {
            let quick_test = runner.test_without_bundled_plugins(&edited, wanted);
            // Meanwhile test nginx's configuration, whose result is cached for the reload.
            let (outcome, ()) = join(quick_test, self.renderer.test_nginx_ahead(prepared)).await;
            // A pass or a hang is final. After any other outcome, the full test below decides.
            if let QuickTestOutcome::Final(result) = outcome {
                return self.conclude(result).await;
            }
        }
        self.conclude(runner.test_change(&edited, &current.text).await)
            .await
    }

    /// Finishes a test: records what a pass has skipped, or finds the cause of a database error.
    async fn conclude(
        &self,
        result: Result<PreflightDepth, Failure>,
    ) -> Result<PreflightCheck, Failure> {
        match result {
            Ok(checked) => Ok(self.record_skipped_checks(checked)),
            // If the running Kong reaches its database, the error is about another one that the
            // plugin uses, and so is the fault of the release.
            Err(failure) if failure.code == Code::DATABASE_UNREACHABLE => {
                let outage = find_outage(&self.node).await;
                let code = Code::PREFLIGHT_FAILED;
                Err(outage.unwrap_or(Failure { code, ..failure }))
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
        read_declared_plugins(&self.node, prepared)?;

        let entities_check = check_reload_keeps_entities(&self.node, prepared, wanted);
        // The check needs Kong's workers, so it is skipped if they do not answer.
        if let Some(result) = unless_unresponsive(&self.node, prepared, entities_check).await {
            // The node's status warns if a rollback would revert edits of the declarative file.
            let reverted_user_edits = result?;
            self.notices.lock().reverted_file = warn_of_revert(&reverted_user_edits);
        }
        check_can_restart(&self.node, prepared, tree)?;
        check_conf_is_in_effect(&self.node, conf, prepared, wanted)
    }

    /// Infers the variables that Kong's commands need. Fails if Kong's own variables would override
    /// the edit, or if the commands would render another configuration for nginx.
    async fn infer_checked_environment(
        &self,
        cli: &KongCli,
        edited: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        tree: Option<&ProcessTree>,
    ) -> Result<Environment, Failure> {
        let start_variables = start_environment::of(tree);
        start_environment::check_no_override(&start_variables, wanted)?;

        let environment = self
            .renderer
            .infer_environment(cli, edited, prepared, wanted, tree)
            .await?;
        if let Some(tree) = tree {
            self.renderer.check_keeps_nginx_conf(cli, tree)?;
        }
        // Remember whether Kong gets settings from variables that the agent cannot see.
        self.renderer
            .environment
            .record_visibility(&start_variables);
        Ok(environment)
    }

    /// Splits the result of a passed test: returns the check that ran, and puts the reason why a
    /// required start of Kong was skipped, if any, into the node's status.
    pub(crate) fn record_skipped_checks(&self, checked: PreflightDepth) -> PreflightCheck {
        let check = checked.check;
        self.notices.lock().skipped_checks = checked.into_warning();
        check
    }
}

/// Whether the Admin API was asked about the changed plugins, and has no configuration of any.
fn are_known_to_be_unused(existing_configs: &[ExistingConfigs]) -> bool {
    !existing_configs.is_empty()
        && existing_configs
            .iter()
            .all(|configs| configs.node_api.is_some() && configs.entities.is_empty())
}
