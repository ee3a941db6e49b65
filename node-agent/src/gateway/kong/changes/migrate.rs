//! Decides when the database migrations of plugins run: once before the first node loads a release. They are finished
//! after the last node has loaded it.
//!
//! Migrations run before kong.conf is edited. Every agent starts them, and Kong's lock makes sure that only one runs
//! them (I5).

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{ConfigHome, Failure};
use tokio::time::Instant;

use crate::gateway::WantedPlugins;
use crate::gateway::conf::effective::{Environment, variable};
use crate::gateway::installation::cli::Cli;
use crate::gateway::installation::migrations::Migrations;
use crate::gateway::installation::resolve::{self, resolve};
use crate::gateway::kong::Kong;

/// Kong finds the list of migrations under either name.
const MODULES: [&str; 2] = ["migrations", "migrations.init"];
/// Time until a `finish` that failed is tried again.
const RETRY: Duration = Duration::from_secs(15);

/// What earlier attempts found out about the database.
#[derive(Debug, Default)]
pub(crate) struct MigrationFacts {
    /// The fully migrated release that each plugin had before its last change. A rollback to it does not ask the database.
    former: BTreeMap<PluginName, Digest>,
    hindrance: Option<(Instant, Failure)>,
}

impl Kong {
    /// Runs the new migrations of the plugins that change from `before` to `wanted`. `conf` is the edited kong.conf.
    pub(super) async fn migrate(
        &self,
        wanted: &WantedPlugins,
        before: &WantedPlugins,
        conf: &[u8],
        cli: &Cli,
        environment: &Environment,
    ) -> Result<(), Failure> {
        let is_finished = !self.record.memory().migrating;
        let mut planned = Vec::new();
        for (plugin, release) in &wanted.listed {
            let running = before.listed.get(plugin).map(|release| release.digest);
            if running == Some(release.digest) {
                continue;
            }
            let former = &mut self.migrating.lock().former;
            if former.remove(plugin) != Some(release.digest) {
                planned.push(plugin);
            }
            former.extend(
                running
                    .filter(|_| is_finished)
                    .map(|digest| (plugin.clone(), digest)),
            );
        }
        self.migrate_up(&planned, conf, cli, environment).await
    }

    pub(super) async fn migrate_up(
        &self,
        plugins: &[&PluginName],
        conf: &[u8],
        cli: &Cli,
        environment: &Environment,
    ) -> Result<(), Failure> {
        let Some(migrations) = self.migrations(plugins, conf, cli, environment)? else {
            return Ok(());
        };
        self.migrating.lock().hindrance = None;
        migrations.up(|| self.record.migrating(true)).await
    }

    /// Finishes the migrations of the proven releases: deletes what only earlier releases needed.
    pub(super) async fn finish_now(&self) -> Result<(), Failure> {
        let memory = self.record.memory();
        let rests = self
            .migrating
            .lock()
            .hindrance
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < RETRY);
        let is_due = memory.migrating && memory.pending.is_none() && !rests;
        let Some(proof) = memory.proof.filter(|_| is_due) else {
            return Ok(());
        };

        let finished = self.finish(&proof.wanted).await;
        self.migrating.lock().hindrance = finished.clone().err().map(|why| (Instant::now(), why));
        if finished? {
            self.record.migrating(false)
        } else {
            Ok(())
        }
    }

    async fn finish(&self, proven: &WantedPlugins) -> Result<bool, Failure> {
        let conf = self.conf()?;
        let prepared = self.prepared()?;
        let tree = self.running()?;
        if conf.conf.link_dir(&self.ours) != proven.link_dir {
            // Others have edited the file, and Kong's command would find other releases.
            return Ok(false);
        }

        let cli = self.cli(Some(&tree))?;
        let environment = self
            .environment(&cli, &conf.text, &prepared, proven, Some(tree.master))
            .await?;
        let plugins: Vec<_> = proven.listed.keys().collect();
        match self.migrations(&plugins, &conf.text, &cli, &environment)? {
            Some(migrations) => migrations.finish().await,
            None => Ok(true),
        }
    }

    /// Whether the second part of migrations is still to be tried.
    pub fn has_migrations_to_finish(&self) -> bool {
        self.record.memory().migrating && self.migrating.lock().hindrance.is_none()
    }

    /// Whether a change of Kong or of its database is in progress.
    pub fn is_changing(&self) -> bool {
        self.changing.try_lock().is_err()
    }

    /// The condition of a node whose migrations are not done.
    pub fn unfinished(&self) -> Option<Failure> {
        let hindrance = self.migrating.lock().hindrance.clone().map(|(_, why)| why);
        let why = hindrance.map_or_else(
            || {
                "kctl finishes them once every node of the group is proven to run the new release"
                    .to_owned()
            },
            |why| why.message,
        );
        let message = format!("migrations of plugins are not finished; {why}");
        self.record
            .memory()
            .migrating
            .then(|| Failure::new(Code::MIGRATIONS_UNFINISHED, message))
    }

    /// `None` if the node has no database, or none of `plugins` has tables.
    fn migrations<'a>(
        &'a self,
        plugins: &[&PluginName],
        conf: &'a [u8],
        cli: &'a Cli,
        environment: &Environment,
    ) -> Result<Option<Migrations<'a>>, Failure> {
        let dialect = self.dialect();
        let directory = self.running_in();
        let parsed = NodeConf::parse(conf, dialect.grammar)?;
        let home = ConfigHome::of(|key| {
            environment
                .get(&variable(key))
                .cloned()
                .or_else(|| parsed.get(key))
        });
        if !dialect.tells_migrations() || home != ConfigHome::Database {
            return Ok(None);
        }

        let path = parsed.get("lua_package_path").unwrap_or_default();
        let has_tables = |plugin: &String| {
            MODULES.iter().any(|part| {
                resolve(&path, &directory, &format!("kong.plugins.{plugin}.{part}")).is_some()
            })
        };
        let migrations = Migrations {
            cli,
            prefix: self.prefix(),
            conf,
            environment: resolve::spelled_out(environment, conf, dialect.grammar, &directory),
            dialect,
            limit: self.limits.command,
            planned: plugins
                .iter()
                .map(ToString::to_string)
                .filter(has_tables)
                .collect(),
        };
        Ok((!migrations.planned.is_empty()).then_some(migrations))
    }
}
