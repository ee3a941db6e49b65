//! Tests a list of plugins for the boot gate, which runs before Kong starts.
//!
//! If the test fails, it is repeated with only Kong's bundled plugins. The list counts as rejected
//! only if that second test passes.

use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::scratch::preflight::is_inconclusive;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::wanted::WantedPlugins;

use crate::Kong;

/// Half of the time after which systemd fails the gate's unit, and with it Kong's.
const TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub enum LoadVerdict {
    Loads,
    /// The test fails, although Kong starts with only its bundled plugins.
    Rejected(Failure),
    /// The test says nothing about the plugins.
    Untested(Failure),
}

impl Kong {
    /// Tests the plugin list of `wanted` in a temporary (*scratch*) Kong, with the settings of
    /// Kong's next start. `start_variables` are the environment variables of that start.
    pub async fn test_load(
        &self,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> LoadVerdict {
        match tokio::time::timeout(TIMEOUT, Box::pin(self.judge_load(wanted, start_variables)))
            .await
        {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(failure)) => LoadVerdict::Untested(failure),
            Err(_) => {
                let message = format!("the test did not end within {TIMEOUT:?}");
                LoadVerdict::Untested(Failure::new(Code::KONG_HANGS, message))
            }
        }
    }

    /// An error means that the test says nothing about the plugins.
    async fn judge_load(
        &self,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> Result<LoadVerdict, Failure> {
        let dialect = self.node.detect_version().await?;
        let (conf, edited) = self.read_and_edit_conf(&self.change_for(wanted))?;
        // This Kong cannot test a list in advance, so the list is assumed to load.
        if dialect.preflight_support == PreflightSupport::None {
            return Ok(LoadVerdict::Loads);
        }
        let running_processes = None;
        let cli = self.node.cli(running_processes)?;
        let directory = self.node.working_dir();

        let result = self
            .test_edited_conf(&cli, &conf, &edited, &directory, wanted, start_variables)
            .await;
        let failure = match result {
            Ok(()) => return Ok(LoadVerdict::Loads),
            Err(failure) if is_inconclusive(&failure.code) => return Err(failure),
            Err(failure) => failure,
        };

        // Blame the plugins only if Kong starts without them.
        self.test_bundled_only(&cli, &conf, &directory, start_variables)
            .await?;
        Ok(LoadVerdict::Rejected(failure))
    }

    /// Tests `edited`, which is `conf` with the `wanted` plugins.
    async fn test_edited_conf(
        &self,
        cli: &Cli,
        conf: &ConfFile,
        edited: &[u8],
        directory: &Path,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> Result<(), Failure> {
        let environment = self
            .next_start_environment(cli, conf, wanted, start_variables)
            .await?;
        let runner = self.preflight_runner(cli, &environment, directory, Preflight::Parse);
        runner.test_change(edited, &conf.text).await?;
        Ok(())
    }

    /// Starts a scratch Kong with the node's settings, but only with Kong's bundled plugins.
    async fn test_bundled_only(
        &self,
        cli: &Cli,
        conf: &ConfFile,
        directory: &Path,
        start_variables: &Environment,
    ) -> Result<(), Failure> {
        let no_plugins = WantedPlugins::default();
        let mut environment = self
            .next_start_environment(cli, conf, &no_plugins, start_variables)
            .await?;
        environment.insert("KONG_PLUGINS".into(), "bundled".into());
        // Older versions of Kong take plugins from this second list.
        environment.insert("KONG_CUSTOM_PLUGINS".into(), String::new());
        // `Parse` is only the lowest level of the test: `requiring_boot` makes Kong start.
        let bundled_only = self
            .preflight_runner(cli, &environment, directory, Preflight::Parse)
            .requiring_boot();
        bundled_only
            .test_conf(&self.apply_change(conf, &self.change_for(&no_plugins))?)
            .await?;
        Ok(())
    }
}
