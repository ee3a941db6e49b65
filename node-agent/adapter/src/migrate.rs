//! Decides when the database migrations of plugins run. They have two phases:
//!
//! - `kong migrations up` adds what a new release needs. Each agent runs it before it edits
//!   kong.conf. Kong's lock makes sure that only one of them changes the database (invariant I5).
//! - `kong migrations finish` deletes what only earlier releases needed. The leader asks for it
//!   after the last node has loaded the new release.
//!
//! Between the two, the flag `migrating` is set in the agent's state file. The leader repeats its
//! request, so the agent may skip a `finish` that it cannot run yet.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_kong::environment::variable;
use kctl_kong::installation::migrations::Migrations;
use kctl_kong::installation::resolve;
use kctl_protocol::codes::Code;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{ConfigHome, Failure};
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::KongNode;
use crate::render::{ConfRenderer, KongCommand};

/// Kong finds a plugin's migrations in either of these Lua modules.
const MODULES: [&str; 2] = ["migrations", "migrations.init"];
/// Time until a `finish` that failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct Migrator {
    node: Arc<KongNode>,
    renderer: Arc<ConfRenderer>,
    /// Set if the last `kong migrations finish` failed.
    failed_finish: Mutex<Option<FailedFinish>>,
}

#[derive(Debug)]
struct FailedFinish {
    at: Instant,
    message: String,
}

impl Migrator {
    pub fn new(node: &Arc<KongNode>, renderer: &Arc<ConfRenderer>) -> Self {
        Self {
            node: node.clone(),
            renderer: renderer.clone(),
            failed_finish: Mutex::default(),
        }
    }

    /// Runs `kong migrations up` for those of `plugins` that have migrations. `conf` is the text of
    /// the edited kong.conf, whose Lua path leads to the new releases.
    pub(crate) async fn up(
        &self,
        plugins: &[&PluginName],
        conf: &[u8],
        command: &KongCommand,
    ) -> Result<(), Failure> {
        let Some(migrations) = plan_migrations(&self.node, plugins, conf, command)? else {
            return Ok(());
        };
        // The new releases get their own attempt to finish.
        *self.failed_finish.lock() = None;
        // Called only if the migrations will need a `finish`.
        let record_unfinished = || self.node.state_file.set_migrating(true);
        migrations.up(record_unfinished).await
    }

    /// Runs `kong migrations finish`, if that is outstanding and can run now.
    pub(crate) async fn finish_if_due(&self) -> Result<(), Failure> {
        let state = self.node.state_file.snapshot();
        let is_editing_conf = state.pending.is_some();
        if !state.migrating || is_editing_conf || self.has_failed_recently() {
            return Ok(());
        }
        // The proof names the releases that Kong is verified to run. Only theirs may be finished.
        let Some(proof) = state.proof else {
            return Ok(());
        };

        let result = self.finish(&proof.wanted).await;
        *self.failed_finish.lock() = result.as_ref().err().map(|failure| FailedFinish {
            at: Instant::now(),
            message: failure.message.clone(),
        });
        let is_finished = result?;
        if is_finished {
            self.node.state_file.set_migrating(false)?;
        }
        Ok(())
    }

    fn has_failed_recently(&self) -> bool {
        matches!(&*self.failed_finish.lock(), Some(failed) if failed.at.elapsed() < RETRY_INTERVAL)
    }

    /// Returns `false` if the migrations must wait: another node holds Kong's lock, or kong.conf
    /// does not lead to the running releases.
    async fn finish(&self, running_plugins: &WantedPlugins) -> Result<bool, Failure> {
        let conf = self.node.read_conf()?;
        let prepared = self.node.read_prepared()?;
        let tree = self.node.running_processes()?;
        // The command finds the releases through kctl's directory of links in kong.conf's Lua path.
        // If another program has changed that entry, it would migrate other releases.
        if conf.conf.link_dir(&self.node.managed_path) != running_plugins.link_dir {
            return Ok(false);
        }

        // Run it with the `KONG_*` variables that reproduce the settings of the running Kong.
        let command = self
            .renderer
            .infer_command(&conf.text, &prepared, running_plugins, Some(&tree))
            .await?;
        let plugins: Vec<_> = running_plugins.listed.keys().collect();
        match plan_migrations(&self.node, &plugins, &conf.text, &command)? {
            Some(migrations) => migrations.finish().await,
            None => Ok(true),
        }
    }

    /// Whether `kong migrations finish` is outstanding, and has not failed on this node.
    pub fn has_work_to_finish(&self) -> bool {
        self.node.state_file.snapshot().migrating && self.failed_finish.lock().is_none()
    }

    /// The warning to report while this node's migrations are not finished.
    pub fn warn_if_unfinished(&self) -> Option<Failure> {
        if !self.node.state_file.snapshot().migrating {
            return None;
        }
        let reason = match &*self.failed_finish.lock() {
            Some(failed) => failed.message.clone(),
            None => {
                "kctl finishes those of the installed releases once every node of the group runs them"
                    .to_owned()
            }
        };
        let message = format!("migrations of plugins are not finished; {reason}");
        Some(Failure::new(Code::MIGRATIONS_UNFINISHED, message))
    }
}

/// Gathers the inputs of `kong migrations`. Returns `None` if the node has no database, if Kong is
/// older than 1.0, or if none of `plugins` has migrations.
fn plan_migrations<'a>(
    node: &'a KongNode,
    plugins: &[&PluginName],
    conf: &'a [u8],
    command: &'a KongCommand,
) -> Result<Option<Migrations<'a>>, Failure> {
    let KongCommand { cli, environment } = command;
    let dialect = node.dialect();
    let directory = node.working_dir();
    let parsed = NodeConf::parse(conf, dialect.grammar)?;
    // A `KONG_*` variable overrides kong.conf.
    let from_variable = |key: &str| environment.get(&variable(key)).cloned();
    let home = ConfigHome::from_settings(|key| from_variable(key).or_else(|| parsed.get(key)));
    if !dialect.can_list_migrations() || home != ConfigHome::Database {
        return Ok(None);
    }

    let path = parsed.get("lua_package_path").unwrap_or_default();
    let mut planned = BTreeSet::from_iter(plugins.iter().map(ToString::to_string));
    planned.retain(|plugin| has_migrations(plugin, &path, &directory));
    if planned.is_empty() {
        return Ok(None);
    }
    // The command runs in another directory than Kong, where relative paths would not work.
    let environment =
        resolve::with_absolute_lua_path(environment, conf, dialect.grammar, &directory);
    Ok(Some(Migrations {
        cli,
        prefix: node.prefix(),
        conf,
        environment,
        dialect,
        limit: node.limits.command,
        planned,
    }))
}

fn has_migrations(plugin: &str, lua_path: &str, working_dir: &Path) -> bool {
    MODULES.iter().any(|part| {
        let module = format!("kong.plugins.{plugin}.{part}");
        resolve::resolve(lua_path, working_dir, &module).is_some()
    })
}
