//! Changes a plugin for the next start of a Kong that is down, perhaps because of that plugin.
//!
//! This file has the *preflight* for such a change: a test in a temporary Kong. That Kong first
//! starts with the whole list of plugins. If another plugin may be why that fails, it starts with
//! only the changed one.

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::environment::Environment;
use kctl_kong::phrases;
use kctl_kong::process::start_environment;
use kctl_kong::scratch::preflight::{PreflightRunner, is_inconclusive};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, PreflightCheck};
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use crate::{Kong, entities};

/// The result of a passed preflight for Kong's next start.
pub(crate) struct TestedStart {
    pub check: PreflightCheck,
    /// The environment in which the plugin loads.
    pub environment: Environment,
    /// Set if another plugin still keeps Kong from starting.
    pub other_plugins_failure: Option<Failure>,
}

impl TestedStart {
    fn passed(check: PreflightCheck, environment: Environment) -> Self {
        Self {
            check,
            environment,
            other_plugins_failure: None,
        }
    }

    fn despite_other_plugin(mut self, failure: &Failure) -> Self {
        let message = format!(
            "another plugin still keeps Kong from starting: {}",
            failure.message
        );
        self.other_plugins_failure = Some(Failure::new(Code::NODE_ALREADY_BROKEN, message));
        self
    }
}

impl Kong {
    /// Tests `plugin` together with the other `wanted` plugins.
    ///
    /// An upgrade of Kong may break several plugins at once, and their fixes arrive one by one. So
    /// if the present list fails too, it is enough that the plugin loads beside Kong's own.
    pub(crate) async fn preflight_for_next_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
        mode: Preflight,
    ) -> Result<TestedStart, Failure> {
        let dialect = self.node.detect_version().await?;
        let start_variables = start_environment::of_next_start(self.node.prefix());
        start_environment::check_no_override(&start_variables, wanted)?;
        let (conf, edited) = self.read_and_edit_conf(&self.change_for(wanted))?;
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(TestedStart::passed(
                PreflightCheck::Skipped,
                Environment::new(),
            ));
        }

        // Plugins in Go run in server processes, which have a test of their own.
        self.test_servers(wanted, &edited).await?;
        let settings_in_prefix = self.node.read_prepared().ok();
        let no_running_kong = None;
        let cli = self.node.cli(no_running_kong)?;
        let mut environment = self
            .next_start_environment(&cli, &conf, wanted, &start_variables)
            .await?;

        // Test the whole list, with the declarative file fitted to the new releases' schemas.
        let declarative_file = settings_in_prefix
            .as_ref()
            .and_then(|settings| entities::declarative_file_path(&self.node, settings));
        let directory = self.node.working_dir();
        let base_runner = self.preflight_runner(&cli, &environment, &directory, mode);
        let new_text = self.fit_declarative_file(wanted)?.map(|(_, text)| text);
        let whole_list_runner = PreflightRunner {
            declarative_file: declarative_file.as_deref(),
            new_declarative_text: new_text.as_deref(),
            ..base_runner.requiring_boot()
        };
        let failure = match whole_list_runner.test_conf(&edited).await {
            Ok(checked) => {
                let check = self.record_skipped_checks(checked);
                return Ok(TestedStart::passed(check, environment));
            }
            Err(failure) => failure,
        };

        if !may_be_caused_by_other_plugin(&failure, &whole_list_runner, &conf.text).await {
            return Err(failure);
        }

        // Test the plugin beside only Kong's own.
        environment.insert("KONG_PLUGINS".into(), format!("bundled,{plugin}"));
        let one_plugin_runner = self
            .preflight_runner(&cli, &environment, &directory, mode)
            .requiring_boot();
        let check = self.record_skipped_checks(one_plugin_runner.test_conf(&edited).await?);
        Ok(TestedStart::passed(check, environment).despite_other_plugin(&failure))
    }
}

/// Whether `failure`, the result of testing the whole list with `runner`, may be due to a plugin
/// that does not change.
async fn may_be_caused_by_other_plugin(
    failure: &Failure,
    runner: &PreflightRunner<'_>,
    unchanged_conf: &[u8],
) -> bool {
    // Kong also calls its declarative file invalid if the file only names a plugin that is missing.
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
