//! Decides when the database migrations of plugins run. They have two phases:
//!
//! - `kong migrations up` adds what a new release needs. Each agent runs it before it edits
//!   kong.conf. Kong's lock makes sure that only one of them changes the database (invariant I5).
//! - `kong migrations finish` deletes what only earlier releases needed. The leader asks for it
//!   after the last node has loaded the new release.
//!
//! Between the two, the flag `migrating` is set in the agent's state file.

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

/// Kong finds the list of migrations under either name.
const MODULES: [&str; 2] = ["migrations", "migrations.init"];
/// Time until a `finish` that failed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct Migrator {
    node: Arc<KongNode>,
    renderer: Arc<ConfRenderer>,
    /// When and why the last `kong migrations finish` failed. Observations read it meanwhile.
    finish_failure: Mutex<Option<(Instant, Failure)>>,
}

impl Migrator {
    pub fn new(node: &Arc<KongNode>, renderer: &Arc<ConfRenderer>) -> Self {
        Self {
            node: node.clone(),
            renderer: renderer.clone(),
            finish_failure: Mutex::default(),
        }
    }

    /// Runs `kong migrations up` for those of `plugins` that have migrations.
    pub(crate) async fn up(
        &self,
        plugins: &[&PluginName],
        conf: &[u8],
        command: &KongCommand,
    ) -> Result<(), Failure> {
        let Some(migrations) = plan_migrations(&self.node, plugins, conf, command)? else {
            return Ok(());
        };
        *self.finish_failure.lock() = None;
        // `up` calls this to record that a `finish` is outstanding.
        let record_unfinished = || self.node.state_file.set_migrating(true);
        migrations.up(record_unfinished).await
    }

    /// Runs `kong migrations finish` for the releases that Kong is verified to run. Does nothing
    /// during an edit of kong.conf, or shortly after a failed attempt.
    pub(crate) async fn finish_if_due(&self) -> Result<(), Failure> {
        let state = self.node.state_file.snapshot();
        let failed_recently = self
            .finish_failure
            .lock()
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < RETRY_INTERVAL);
        let is_editing_conf = state.pending.is_some();
        if !state.migrating || is_editing_conf || failed_recently {
            return Ok(());
        }
        let Some(proof) = state.proof else {
            // The agent has not verified which releases Kong runs.
            return Ok(());
        };

        let result = self.finish(&proof.wanted).await;
        let failure = result.as_ref().err().cloned();
        *self.finish_failure.lock() = failure.map(|failure| (Instant::now(), failure));
        let is_finished = result?;
        if is_finished {
            self.node.state_file.set_migrating(false)?;
        }
        Ok(())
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
    pub fn can_finish(&self) -> bool {
        self.node.state_file.snapshot().migrating && self.finish_failure.lock().is_none()
    }

    /// The warning to report while this node's migrations are not finished.
    pub fn warn_if_unfinished(&self) -> Option<Failure> {
        if !self.node.state_file.snapshot().migrating {
            return None;
        }
        let reason = match &*self.finish_failure.lock() {
            Some((_, failure)) => failure.message.clone(),
            None => {
                "kctl finishes those of the installed releases once every node of the group runs them"
                    .to_owned()
            }
        };
        let message = format!("migrations of plugins are not finished; {reason}");
        Some(Failure::new(Code::MIGRATIONS_UNFINISHED, message))
    }
}

/// Gathers the inputs of `kong migrations`. Returns `None` if the node has no database, or if
/// none of `plugins` has migrations.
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
    let mut planned = BTreeSet::from_iter(plugins.iter().map(ToString::to_string));
    planned.retain(|plugin| has_migrations(plugin, &path, &directory));
    if planned.is_empty() {
        return Ok(None);
    }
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
