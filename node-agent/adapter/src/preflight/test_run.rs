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
use kctl_net::timeline::StepSpan;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use super::ScratchTester;
use super::self_contained::is_self_contained_change;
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
    /// prefix. `level` says whether `kong config parse` may be enough, or a Kong must start.
    /// Returns the level that the test reached, which is lower if the node lacks memory, say.
    pub(super) async fn test_in_scratch(
        &self,
        wanted: &WantedPlugins,
        level: Preflight,
        existing_configs: &[ExistingConfigs],
    ) -> Result<PreflightCheck, Failure> {
        let _span = StepSpan::begin("preflight");
        let dialect = self.node.detect_version().await?;
        let (current_conf, edited_conf) = edit_conf_for(&self.node, wanted)?;
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(PreflightCheck::Skipped);
        }
        test_servers(&self.node, wanted, &edited_conf).await?;

        let tree = ProcessTree::of(self.node.prefix());
        let prepared = self.node.read_prepared().ok();
        let declarative_file = prepared
            .as_ref()
            .and_then(|prepared| declarative_file_path(&self.node, prepared));
        let cli = self.node.cli(tree.as_ref())?;
        let environment = match &prepared {
            Some(prepared) => {
                self.check_reload_is_safe(wanted, &current_conf, prepared, tree.as_ref())
                    .await?;
                self.infer_checked_environment(&cli, &edited_conf, prepared, wanted, tree.as_ref())
                    .await?
            }
            // Kong was never started here, so there are no running settings to preserve.
            None => Environment::new(),
        };
        let scratch = ScratchKong::new(&self.node, KongCommand { cli, environment }).await;

        // Adapting the declarative file to the new schemas drops the values that have no field
        // there. If one of them must not be lost, test the unchanged file, which Kong will reject.
        let would_lose_values = existing_configs
            .iter()
            .any(|configs| configs.has_unknown_fields);
        let new_declarative_text = if would_lose_values {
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
            ..scratch.runner(level)
        };

        // A change that can affect neither configurations nor other plugins needs no test with
        // Kong's bundled plugins, which saves time.
        let are_unused = are_known_to_be_unused(existing_configs);
        if let Some(prepared) = &prepared
            && is_self_contained_change(&self.node, wanted, prepared, are_unused)
        {
            let quick_test = runner.test_without_bundled_plugins(&edited_conf, wanted);
            // Meanwhile test nginx's configuration. The reload reuses that result.
            let (outcome, ()) = join(quick_test, self.renderer.test_nginx_ahead(prepared)).await;
            // Only a pass or a hang is `Final`. After any other outcome, the full test decides.
            if let QuickTestOutcome::Final(result) = outcome {
                return self.conclude(result).await;
            }
        }
        self.conclude(runner.test_change(&edited_conf, &current_conf.text).await)
            .await
    }

    /// Finishes a test: records what a pass has skipped, or finds the cause of a database error.
    async fn conclude(
        &self,
        result: Result<PreflightDepth, Failure>,
    ) -> Result<PreflightCheck, Failure> {
        match result {
            Ok(pass) => Ok(self.record_skipped_checks(pass)),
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

    /// Checks that Kong can load `wanted` without losing entities, and without also applying edits
    /// of kong.conf that its owner has not loaded yet.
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
            // The user may have edited the declarative file for the new release. A rollback would
            // revert the edits that the running release rejects, so the node's status warns of it.
            let edits_for_new_release = result?;
            self.notices.lock().reverted_file = warn_of_revert(&edits_for_new_release);
        }
        check_can_restart(&self.node, prepared, tree)?;
        check_conf_is_in_effect(&self.node, conf, prepared, wanted)
    }

    /// Infers the variables that Kong's commands need. Fails if Kong's own variables would override
    /// the edit, or if the commands would render another configuration for nginx.
    async fn infer_checked_environment(
        &self,
        cli: &KongCli,
        edited_conf: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        tree: Option<&ProcessTree>,
    ) -> Result<Environment, Failure> {
        let start_variables = start_environment::of(tree);
        start_environment::check_no_override(&start_variables, wanted)?;

        let environment = self
            .renderer
            .infer_environment(cli, edited_conf, prepared, wanted, tree)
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

    /// Returns the level that a passed test reached. If the test had to skip a required start of
    /// Kong, puts the reason into the node's status; otherwise clears that warning.
    pub(crate) fn record_skipped_checks(&self, pass: PreflightDepth) -> PreflightCheck {
        let reached = pass.check;
        self.notices.lock().skipped_checks = pass.into_warning();
        reached
    }
}

/// Whether the Admin API was asked about the changed plugins, and has no configuration of any.
fn are_known_to_be_unused(existing_configs: &[ExistingConfigs]) -> bool {
    !existing_configs.is_empty()
        && existing_configs
            .iter()
            .all(|configs| configs.node_api.is_some() && configs.entities.is_empty())
}
