//! Tests a change of one plugin for the next start of a Kong that is down, perhaps because of that
//! plugin.
//!
//! A temporary Kong first starts with the whole list of plugins. If another plugin may be why that
//! fails, it starts with only the changed one.

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::environment::Environment;
use kctl_kong::logs::error_log::ErrorLog;
use kctl_kong::phrases;
use kctl_kong::process::{start_command, start_environment};
use kctl_kong::scratch::preflight::{PreflightRunner, is_inconclusive};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use super::ScratchTester;
use crate::changes::schema_change::{find_declarative_file, fit_declarative_file};
use crate::conf_edit::edit_conf_for;
use crate::migrate::Migrator;
use crate::render::KongCommand;
use crate::scratch_kong::ScratchKong;
use crate::servers::checks::test_servers;
use crate::servers::set_up_servers;

/// The result of a passed preflight for Kong's next start.
pub(crate) struct TestedStart {
    pub check: PreflightCheck,
    /// The environment in which the plugin loads.
    environment: Environment,
    /// Set if another plugin still keeps Kong from starting.
    other_plugins_failure: Option<Failure>,
}

impl ScratchTester {
    /// Tests `plugin` together with the other `wanted` plugins.
    ///
    /// An upgrade of Kong may break several plugins at once, and their fixes arrive one by one. So
    /// if the present list fails too, it is enough that the plugin loads beside Kong's own.
    pub(crate) async fn test_next_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
        mode: Preflight,
    ) -> Result<TestedStart, Failure> {
        let dialect = self.node.detect_version().await?;
        let start_variables = start_environment::of_next_start(self.node.prefix());
        start_environment::check_no_override(&start_variables, wanted)?;
        let (conf, edited) = edit_conf_for(&self.node, wanted)?;
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(TestedStart {
                check: PreflightCheck::Skipped,
                environment: Environment::new(),
                other_plugins_failure: None,
            });
        }

        // Plugins in Go run in server processes, which have a test of their own.
        test_servers(&self.node, wanted, &edited).await?;
        let cli = self.node.cli(None)?;
        // This path comes from Kong's `.kong_env`, so read it now. Setting up the temporary Kong is
        // slow, and a `kong prepare` may delete that file meanwhile.
        let declarative_file = find_declarative_file(&self.node);
        let mut scratch =
            ScratchKong::like_next_start(&self.node, cli, &conf, wanted, &start_variables).await?;

        // Test the whole list, with the declarative file fitted to the new releases' schemas.
        // `requiring_boot` makes the test start a Kong even if `mode` asks only for parsing.
        let new_text = fit_declarative_file(&self.node, wanted)?.map(|(_, text)| text);
        let runner = PreflightRunner {
            declarative_file: declarative_file.as_deref(),
            new_declarative_text: new_text.as_deref(),
            ..scratch.runner(mode).requiring_boot()
        };
        let mut other_plugins_failure = None;
        let checked = match runner.test_conf(&edited).await {
            Ok(checked) => checked,
            Err(failure) => {
                if !may_be_caused_by_other_plugin(&failure, &runner, &conf.text).await {
                    return Err(failure);
                }
                let message = format!(
                    "another plugin still keeps Kong from starting: {}",
                    failure.message
                );
                other_plugins_failure = Some(Failure::new(Code::NODE_ALREADY_BROKEN, message));

                // Test the plugin beside only Kong's own.
                let environment = &mut scratch.command.environment;
                environment.insert("KONG_PLUGINS".into(), format!("bundled,{plugin}"));
                scratch
                    .runner(mode)
                    .requiring_boot()
                    .test_conf(&edited)
                    .await?
            }
        };
        Ok(TestedStart {
            check: self.record_skipped_checks(checked),
            environment: scratch.command.environment,
            other_plugins_failure,
        })
    }

    /// Does all that must precede the edit of kong.conf for Kong's next start: sets up the servers
    /// of plugins in Go, tests `plugin`, and runs its migrations.
    pub(crate) async fn test_and_set_up_start(
        &self,
        migrator: &Migrator,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<(), Failure> {
        let node = &self.node;
        // A Kong that has never started has no output of `kong prepare`.
        let prepared = node.read_prepared().ok();
        set_up_servers(node, wanted).await?;

        // A plugin that is added or upgraded needs a test and its migrations. A removal does not.
        if wanted.listed.contains_key(plugin) {
            let obstacle = self.test_and_migrate(migrator, wanted, plugin).await?;
            self.notices.lock().start_obstacle = obstacle;
        }

        // Note where the error logs end now, so the check of the next start skips older errors.
        let logs = prepared
            .map(|prepared| prepared.error_logs(node.prefix()))
            .unwrap_or_default();
        node.state_file
            .record_log_ends(ErrorLog::from_now(&logs).marks())?;

        // The command that starts Kong might override kong.conf with `KONG_PLUGINS`. Warn if the
        // agent cannot see that command, but only at kctl's first change. Until then, kong.conf
        // names no `link_dir`, kctl's directory of links to the releases.
        let conf = node.read_conf()?.conf;
        // Fail here if the list of plugins cannot be read.
        conf.plugins()?;
        let is_first_change = conf.link_dir(&node.managed_path).is_none();
        let is_start_unseen = is_first_change && !start_command::is_visible(node.prefix(), None);
        self.notices.lock().is_start_unseen = is_start_unseen;
        Ok(())
    }

    /// Returns the problem that will still keep Kong from starting, if there is one.
    async fn test_and_migrate(
        &self,
        migrator: &Migrator,
        wanted: &WantedPlugins,
        plugin: &PluginName,
    ) -> Result<Option<Failure>, Failure> {
        let start = self
            .test_next_start(wanted, plugin, Preflight::Parse)
            .await?;
        let command = KongCommand {
            cli: self.node.cli(None)?,
            environment: start.environment,
        };
        let (_, edited) = edit_conf_for(&self.node, wanted)?;
        match migrator.up(&[plugin], &edited, &command).await {
            Ok(()) => Ok(start.other_plugins_failure),
            // The user has to run the migrations by hand. Install the release anyway, because `kong
            // migrations` may need it.
            Err(failure) if failure.code == Code::MIGRATIONS_NOT_OURS => Ok(Some(failure)),
            Err(failure) => Err(failure),
        }
    }
}

/// Whether `failure`, the result of testing the whole list with `runner`, may be due to a plugin
/// that does not change.
async fn may_be_caused_by_other_plugin(
    failure: &Failure,
    runner: &PreflightRunner<'_>,
    unchanged_conf: &[u8],
) -> bool {
    // An invalid declarative file does not count, unless it only names a plugin that is missing.
    let lacks_configured_plugin = failure.message.contains(phrases::NOT_ENABLED);
    if failure.code == Code::DECLARATIVE_CONFIG_INVALID && !lacks_configured_plugin {
        return false;
    }
    if is_inconclusive(&failure.code) {
        return false;
    }
    // Another plugin would break the unchanged kong.conf too.
    runner.find_existing_failure(unchanged_conf).await.is_some()
}
