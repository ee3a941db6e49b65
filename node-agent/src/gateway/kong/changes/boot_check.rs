//! Tests a list of plugins for the boot gate, and finds out whether a failure is a plugin's.

use std::time::Duration;

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use crate::gateway::conf::effective::Environment;
use crate::gateway::kong::Kong;
use crate::gateway::scratch::preflight::{Trial, is_inconclusive};
use crate::gateway::{Preflight, WantedPlugins};

/// Half of the time after which systemd fails the gate's unit, and with it Kong's.
const LIMIT: Duration = Duration::from_secs(90);

#[derive(Debug)]
pub enum LoadVerdict {
    Loads,
    /// Kong passes the same test without the plugins.
    Rejected(Failure),
    /// The test says nothing about the plugins.
    Untested(Failure),
}

impl Kong {
    /// Tests the plugin list of `wanted` in a scratch Kong. From the prepared configuration, it uses only the settings
    /// that kong.conf does not have. Those came from Kong's start environment, like `own`.
    pub async fn test_load(&self, wanted: &WantedPlugins, own: &Environment) -> LoadVerdict {
        let too_slow = |_| {
            Err(Failure::new(
                Code::KONG_HANGS,
                format!("the test did not end within {LIMIT:?}"),
            ))
        };
        let verdict = tokio::time::timeout(LIMIT, Box::pin(self.judge_load(wanted, own))).await;
        verdict
            .unwrap_or_else(too_slow)
            .unwrap_or_else(LoadVerdict::Untested)
    }

    async fn judge_load(
        &self,
        wanted: &WantedPlugins,
        own: &Environment,
    ) -> Result<LoadVerdict, Failure> {
        let dialect = self.ask_version().await?;
        let (conf, edited) = self.edited(&self.change_for(wanted))?;
        if dialect.trials == PreflightSupport::None {
            return Ok(LoadVerdict::Loads);
        }
        let cli = self.cli(None)?;
        let directory = self.running_in();
        let judge = async || {
            let environment = self.start_settings(&cli, &conf, wanted, own).await?;
            self.trial(&cli, &environment, &directory, Preflight::Parse)
                .judge(&edited, &conf.text)
                .await
        };
        let failure = match judge().await {
            Ok(_) => return Ok(LoadVerdict::Loads),
            Err(failure) if is_inconclusive(&failure.code) => return Err(failure),
            Err(failure) => failure,
        };

        let none = WantedPlugins::default();
        let mut environment = self.start_settings(&cli, &conf, &none, own).await?;
        environment.insert("KONG_PLUGINS".into(), "bundled".into());
        environment.insert("KONG_CUSTOM_PLUGINS".into(), String::new());
        let trial = Trial {
            must_start: true,
            ..self.trial(&cli, &environment, &directory, Preflight::Parse)
        };
        trial
            .load(&self.edit(&conf, &self.change_for(&none))?)
            .await?;
        Ok(LoadVerdict::Rejected(failure))
    }
}
