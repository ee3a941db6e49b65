//! Changes a plugin for the next start of a Kong that is down, perhaps because of that plugin.

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;

use crate::gateway::conf::effective::Environment;
use crate::gateway::kong::Kong;
use crate::gateway::process::start_environment;
use crate::gateway::scratch::preflight::{Trial, is_inconclusive};
use crate::gateway::{Preflight, WantedPlugins};

impl Kong {
    /// Tests `plugin` with the list of `wanted`. Returns the environment in which it loads, and the error of any other plugin.
    ///
    /// An upgrade of Kong may break several plugins at once, and their fixes arrive one by one. So if the present list
    /// fails too, it is enough that the plugin loads beside Kong's own.
    pub(super) async fn tried_for_start(
        &self,
        wanted: &WantedPlugins,
        plugin: &PluginName,
        how: Preflight,
    ) -> Result<(Environment, Option<Failure>), Failure> {
        let dialect = self.ask_version().await?;
        let started = start_environment::of_next_start(self.prefix());
        start_environment::check(&started, wanted)?;
        let (conf, edited) = self.edited(&self.change_for(wanted))?;
        if dialect.trials == PreflightSupport::None {
            return Ok((Environment::new(), None));
        }

        self.try_servers(wanted, &edited).await?;
        let prepared = self.prepared().ok();
        let cli = self.cli(None)?;
        let mut environment = self.start_settings(&cli, &conf, wanted, &started).await?;
        let declared = prepared
            .as_ref()
            .and_then(|prepared| self.declared_file(prepared));
        let directory = self.running_in();
        let trial = self.trial(&cli, &environment, &directory, how);
        let refitted = self.refit_file(wanted)?.map(|(_, text)| text);
        let trial = Trial {
            declared: declared.as_deref(),
            refitted: refitted.as_deref(),
            must_start: true,
            ..trial
        };
        let Err(failure) = self.noted(trial.load(&edited).await) else {
            return Ok((environment, None));
        };
        let rejects_file = failure.code == Code::DECLARATIVE_CONFIG_INVALID
            && !failure.message.contains("not enabled");
        if rejects_file
            || is_inconclusive(&failure.code)
            || trial.rejection(&conf.text).await.is_none()
        {
            return Err(failure);
        }

        environment.insert("KONG_PLUGINS".into(), format!("bundled,{plugin}"));
        let alone = Trial {
            must_start: true,
            ..self.trial(&cli, &environment, &directory, how)
        };
        self.noted(alone.load(&edited).await)?;
        let message = format!(
            "another plugin still keeps Kong from starting: {}",
            failure.message
        );
        Ok((
            environment,
            Some(Failure::new(Code::NODE_ALREADY_BROKEN, message)),
        ))
    }
}
