//! Decides when the database migrations of plugins run. They have two phases:
//!
//! - `kong migrations up` adds what a new release needs. Each agent runs it before it edits
//!   kong.conf. Kong's lock makes sure that only one of them changes the database (invariant I5).
//! - `kong migrations finish` deletes what only earlier releases needed. The leader asks for it
//!   after the last node has loaded the new release.
//!
//! Between the two, the flag `migrating` is set in the agent's state file.

use std::path::Path;
use std::time::Duration;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::environment::{Environment, variable};
use kctl_kong::installation::cli::Cli;
use kctl_kong::installation::migrations::Migrations;
use kctl_kong::installation::resolve::{self, resolve};
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_reconcile::wanted::WantedPlugins;
use tokio::time::Instant;

use crate::Kong;

/// Kong finds the list of migrations under either name.
const MODULES: [&str; 2] = ["migrations", "migrations.init"];
/// Time until a `finish` that failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

impl Kong {
    /// Runs the new migrations of the plugins that change from `before` to `wanted`. `conf` is the
    /// edited kong.conf.
    pub(super) async fn migrate(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        conf: &[u8],
        cli: &Cli,
        environment: &Environment,
    ) -> Result<(), Failure> {
        let plugins = self.choose_plugins_and_record_rollback_targets(wanted, before);
        self.migrate_up(&plugins, conf, cli, environment).await
    }

    /// Returns the plugins that need `kong migrations up`: those that get another release.
    ///
    /// A rollback is the exception. When a plugin goes from a fully migrated 1.0 to 2.0, this
    /// records 1.0 as its *rollback target*. A later return to 1.0 then skips the command, because
    /// the database has had all migrations of 1.0.
    fn choose_plugins_and_record_rollback_targets<'a>(
        &self,
        wanted: &'a WantedPlugins,
        before: &WantedPlugins,
    ) -> Vec<&'a PluginName> {
        // A release is fully migrated only while no `kong migrations finish` is outstanding.
        let is_fully_migrated = !self.node.state_file.snapshot().migrating;
        let mut to_migrate = Vec::new();
        for (plugin, release) in &wanted.listed {
            let running_digest = before.listed.get(plugin).map(|release| release.digest);
            if running_digest == Some(release.digest) {
                continue;
            }

            let rollback_targets = &mut self.changes.migration_facts().rollback_targets;
            let is_rollback = rollback_targets.get(plugin) == Some(&release.digest);
            if !is_rollback {
                to_migrate.push(plugin);
            }

            // The next rollback would return to the release that runs now.
            if is_fully_migrated && let Some(digest) = running_digest {
                rollback_targets.insert(plugin.clone(), digest);
            } else {
                rollback_targets.remove(plugin);
            }
        }
        to_migrate
    }

    /// Runs `kong migrations up` for those of `plugins` that have migrations.
    pub(super) async fn migrate_up(
        &self,
        plugins: &[&PluginName],
        conf: &[u8],
        cli: &Cli,
        environment: &Environment,
    ) -> Result<(), Failure> {
        let Some(migrations) = self.plan_migrations(plugins, conf, cli, environment)? else {
            return Ok(());
        };
        self.changes.migration_facts().finish_failure = None;
        // `up` calls this to record that a `finish` is outstanding.
        let record_unfinished = || self.node.state_file.set_migrating(true);
        migrations.up(record_unfinished).await
    }

    /// Runs `kong migrations finish` for the releases that Kong is verified to run. Does nothing
    /// during an edit of kong.conf, or shortly after a failed attempt.
    pub(super) async fn finish_migrations_if_due(&self) -> Result<(), Failure> {
        let state = self.node.state_file.snapshot();
        let failed_recently = self
            .changes
            .migration_facts()
            .finish_failure
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < RETRY_INTERVAL);
        let is_editing_conf = state.pending.is_some();
        if !state.migrating || is_editing_conf || failed_recently {
            return Ok(());
        }
        let Some(verification) = state.proof else {
            // The agent has not verified which releases Kong runs.
            return Ok(());
        };

        let result = self.finish(&verification.wanted).await;
        self.changes.migration_facts().finish_failure = match &result {
            Ok(_) => None,
            Err(failure) => Some((Instant::now(), failure.clone())),
        };
        let is_finished = result?;
        if is_finished {
            self.node.state_file.set_migrating(false)
        } else {
            Ok(())
        }
    }

    /// Runs `kong migrations finish` if necessary. Returns whether nothing is left to finish.
    async fn finish(&self, running_plugins: &WantedPlugins) -> Result<bool, Failure> {
        let conf = self.node.read_conf()?;
        let prepared = self.node.read_prepared()?;
        let tree = self.node.running_processes()?;
        // kctl's entry in the Lua path names a directory of links, one to each plugin's release.
        if conf.conf.link_dir(&self.node.managed_path) != running_plugins.link_dir {
            // Another program has edited kong.conf, so the command would migrate other releases
            // than the running ones.
            return Ok(false);
        }

        let cli = self.node.cli(Some(&tree))?;
        let environment = self
            .infer_environment(
                &cli,
                &conf.text,
                &prepared,
                running_plugins,
                Some(tree.master),
            )
            .await?;
        let plugins: Vec<_> = running_plugins.listed.keys().collect();
        match self.plan_migrations(&plugins, &conf.text, &cli, &environment)? {
            Some(migrations) => migrations.finish().await,
            None => Ok(true),
        }
    }

    /// Whether `kong migrations finish` is outstanding, and has not failed on this node.
    pub fn has_migrations_to_finish(&self) -> bool {
        self.node.state_file.snapshot().migrating
            && self.changes.migration_facts().finish_failure.is_none()
    }

    /// Whether a change of Kong or of its database is in progress.
    pub fn is_changing(&self) -> bool {
        self.changes.try_lock().is_none()
    }

    /// The warning to report while this node's migrations are not finished.
    pub fn unfinished_migrations(&self) -> Option<Failure> {
        if !self.node.state_file.snapshot().migrating {
            return None;
        }
        let reason = match &self.changes.migration_facts().finish_failure {
            Some((_, failure)) => failure.message.clone(),
            None => {
                "kctl finishes those of the installed releases once every node of the group runs them"
                    .to_owned()
            }
        };
        let message = format!("migrations of plugins are not finished; {reason}");
        Some(Failure::new(Code::MIGRATIONS_UNFINISHED, message))
    }

    /// Gathers the inputs of `kong migrations`. Returns `None` if the node has no database, or if
    /// none of `plugins` has migrations.
    fn plan_migrations<'a>(
        &'a self,
        plugins: &[&PluginName],
        conf: &'a [u8],
        cli: &'a Cli,
        environment: &Environment,
    ) -> Result<Option<Migrations<'a>>, Failure> {
        let dialect = self.node.dialect();
        let directory = self.node.working_dir();
        let parsed = NodeConf::parse(conf, dialect.grammar)?;
        let home = ConfigHome::from_settings(|key| {
            environment
                .get(&variable(key))
                .cloned()
                .or_else(|| parsed.get(key))
        });
        if !dialect.can_list_migrations() || home != ConfigHome::Database {
            return Ok(None);
        }

        let path = parsed.get("lua_package_path").unwrap_or_default();
        let migrations = Migrations {
            cli,
            prefix: self.node.prefix(),
            conf,
            environment: resolve::with_absolute_lua_path(
                environment,
                conf,
                dialect.grammar,
                &directory,
            ),
            dialect,
            limit: self.node.limits.command,
            planned: plugins
                .iter()
                .map(ToString::to_string)
                .filter(|plugin| has_migrations(plugin, &path, &directory))
                .collect(),
        };
        if migrations.planned.is_empty() {
            return Ok(None);
        }
        Ok(Some(migrations))
    }
}

fn has_migrations(plugin: &str, lua_path: &str, working_dir: &Path) -> bool {
    MODULES.iter().any(|part| {
        let module = format!("kong.plugins.{plugin}.{part}");
        resolve(lua_path, working_dir, &module).is_some()
    })
}
