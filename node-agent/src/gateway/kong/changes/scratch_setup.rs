//! Sets up the scratch Kongs that test a list of plugins with this node's settings.

use std::path::Path;

use kctl_conf_editor::dialect::PreflightSupport;
use kctl_shared::codes::Code;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;

use crate::gateway::conf::effective::{self, Environment};
use crate::gateway::conf::file::ConfFile;
use crate::gateway::entities::config_cache;
use crate::gateway::installation::cli::Cli;
use crate::gateway::kong::Kong;
use crate::gateway::process::{ProcessTree, start_environment};
use crate::gateway::scratch::preflight::{Checked, ExistingConfigs, Trial};
use crate::gateway::{ConfigChecks, Preflight, WantedPlugins};

impl Kong {
    /// As [`Self::tried_with_configs`]. That fits the configurations only to known schemas, so it is repeated if a schema that
    /// may matter becomes known.
    pub(super) async fn run_preflight(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<(), Failure> {
        self.ask_version().await?;
        self.learn_running_schemas().await;
        let schemas = self.schemas();
        let running = self.running_plugins();
        let mut needed = vec![wanted];
        // Only the running release knows which values are defaults.
        if plugins.values().any(|check| !check.goes_back) {
            needed.push(&running);
        }
        let count_unknown = || {
            needed
                .iter()
                .map(|plugins| schemas.count_unknown(plugins))
                .sum::<usize>()
        };
        let unknown = count_unknown();

        let verdict = self.tried_with_configs(wanted, how, plugins).await;
        let may_change = match &verdict {
            Ok(()) => self.keeps_values(),
            Err(failure) => matches!(
                failure.code,
                Code::CONFIG_BREAKS | Code::DECLARATIVE_CONFIG_INVALID
            ),
        };
        if !may_change {
            return verdict;
        }
        for plugins in &needed {
            if schemas.count_unknown(plugins) > 0 {
                let _judged_below = self.tried(plugins, Preflight::Boot, &[]).await;
            }
        }
        if count_unknown() < unknown {
            self.tried_with_configs(wanted, how, plugins).await
        } else {
            verdict
        }
    }

    /// As [`Self::tried`], with the configurations that `plugins` have in Kong.
    async fn tried_with_configs(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        plugins: &ConfigChecks,
    ) -> Result<(), Failure> {
        let Some(prepared) = self.prepared().ok().filter(|_| !plugins.is_empty()) else {
            return self.tried(wanted, how, &[]).await;
        };
        let owner = self.admin(&prepared);
        let names = Vec::from_iter(plugins.keys());
        let reading = async {
            let entities = match &owner {
                Some(api) => api.entities_of(&names).await?,
                None => names
                    .iter()
                    .map(|n| config_cache::entities(self.prefix(), &prepared, n.as_str()))
                    .collect(),
            };
            let stored = entities
                .into_iter()
                .zip(plugins.values().map(|check| check.secrets.clone()));
            let stored = stored.map(|(entities, secrets)| ExistingConfigs {
                entities,
                secrets,
                owner: owner.clone(),
                hidden: Default::default(),
                has_unknown_fields: false,
            });
            Ok::<Vec<_>, Failure>(stored.collect())
        };

        let goes_back = plugins.values().all(|check| check.goes_back);
        // The new release may be the fix for an Admin API that does not work.
        let why = match self.unless_unresponsive(&prepared, reading).await {
            Some(Ok(mut stored)) => {
                for (stored, (plugin, check)) in stored.iter_mut().zip(plugins) {
                    self.fit_entities(plugin, wanted, check, stored);
                }
                return self.tried(wanted, how, &stored).await;
            }
            Some(Err(failure)) if failure.code == Code::DATABASE_UNREACHABLE => {
                return Err(failure);
            }
            Some(Err(failure))
                if how.max(self.config.preflight) == Preflight::Boot && !goes_back =>
            {
                return Err(failure);
            }
            Some(Err(failure)) => format!("Kong's Admin API failed ({})", failure.code),
            None => "Kong's workers did not answer".to_owned(),
        };
        self.tried(wanted, how, &[]).await?;
        let names: Vec<&str> = plugins.keys().map(PluginName::as_str).collect();
        let message = format!(
            "{why}, so the configurations of {} were not checked",
            names.join(", ")
        );
        *self.unchecked.lock() = Some(Failure::new(Code::NO_PREFLIGHT, message));
        Ok(())
    }

    /// Loads the list of `wanted` in a scratch Kong, which also validates the `stored` entities if it is started.
    pub(super) async fn tried(
        &self,
        wanted: &WantedPlugins,
        how: Preflight,
        stored: &[ExistingConfigs],
    ) -> Result<(), Failure> {
        let dialect = self.ask_version().await?;
        let (conf, edited) = self.edited(&self.change_for(wanted))?;
        if dialect.trials == PreflightSupport::None {
            return Ok(());
        }
        self.try_servers(wanted, &edited).await?;

        let tree = ProcessTree::of(self.prefix());
        let prepared = self.prepared().ok();
        let cli = self.cli(tree.as_ref())?;
        let started = start_environment::of(tree.as_ref());
        let environment = match &prepared {
            Some(prepared) => {
                // Kong would reject the reload.
                self.declared(prepared)?;
                self.unless_unresponsive(
                    prepared,
                    self.reload_keeps_entities(prepared, &wanted.unlisted),
                )
                .await
                .transpose()?;
                self.can_be_restarted(prepared, tree.as_ref())?;
                effective::check_directives(&conf, prepared, &self.ours, &self.explained(wanted))?;
                effective::check_nginx(&conf, prepared, &self.own_nginx(&conf, wanted))?;
                effective::check_servers(&conf, prepared, wanted)?;
                start_environment::check(&started, wanted)?;
                let master = tree.as_ref().map(|t| t.master);
                let environment = self
                    .environment(&cli, &edited, prepared, wanted, master)
                    .await?;
                tree.iter()
                    .try_for_each(|tree| self.keeps_nginx_conf(&cli, tree))?;
                self.inferred.compare(&started);
                environment
            }
            // Kong was never started here, so there are no running settings to preserve.
            None => Environment::new(),
        };

        let directory = self.running_in();
        let declared = prepared
            .as_ref()
            .and_then(|prepared| self.declared_file(prepared));
        // A fitted file would hide that the release rejects a value which it may not drop.
        let may_refit = stored.iter().all(|stored| !stored.has_unknown_fields);
        let refitted = if may_refit {
            self.refit_file(wanted)?.map(|(_, text)| text)
        } else {
            None
        };
        let schemas = self.schemas();
        let trial = Trial {
            declared: declared.as_deref(),
            refitted: refitted.as_deref(),
            learns: Some((&schemas, wanted)),
            stored,
            ..self.trial(&cli, &environment, &directory, how)
        };
        match trial.judge(&edited, &conf.text).await {
            // A plugin may fail with such words about a database of its own.
            Err(failure) if failure.code == Code::DATABASE_UNREACHABLE => {
                Err(self.find_outage().await.unwrap_or(Failure {
                    code: Code::PREFLIGHT_FAILED,
                    ..failure
                }))
            }
            verdict => self.noted(verdict),
        }
    }

    /// Keeps what a passed trial could not check, for the node's status.
    pub(super) fn noted(&self, verdict: Result<Checked, Failure>) -> Result<(), Failure> {
        *self.unchecked.lock() = verdict?.gap();
        Ok(())
    }

    /// The settings of Kong's next start that are not in kong.conf: prepared ones, and the visible variables `own`.
    pub(crate) async fn start_settings(
        &self,
        cli: &Cli,
        conf: &ConfFile,
        wanted: &WantedPlugins,
        own: &Environment,
    ) -> Result<Environment, Failure> {
        let own = &cli.identity.without_roots(own);
        let Ok(prepared) = self.prepared() else {
            return Ok(own.clone());
        };
        let edited = self.edit(conf, &self.change_for(wanted))?;
        let ours = self.changing_keys(&edited, wanted, &prepared)?;
        let renderer = effective::Renderer {
            cli,
            prefix: self.prefix(),
            limit: self.limits.command,
            ours: &ours,
        };
        let (mut keys, _) = renderer.render(&edited, own, &prepared).await?;

        // An older Kong may have prepared the prefix. Settings that it did not know keep their defaults.
        keys.retain(|key| conf.conf.get(key).is_none() && prepared.get(key).is_some());
        Ok(prepared
            .as_environment(&keys)
            .into_iter()
            .chain(own.clone())
            .collect())
    }

    pub(crate) fn trial<'a>(
        &'a self,
        cli: &'a Cli,
        environment: &'a Environment,
        directory: &'a Path,
        how: Preflight,
    ) -> Trial<'a> {
        Trial {
            cli,
            prefix: self.prefix(),
            environment,
            how: how.max(self.config.preflight),
            must_start: false,
            limit: self.limits.command,
            memory: self.limits.scratch_memory,
            dialect: self.dialect(),
            directory,
            declared: None,
            refitted: None,
            learns: None,
            stored: &[],
        }
    }
}
