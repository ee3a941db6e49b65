//! Edits, prepares and reloads directly, without a plan and without a rollback.
//!
//! `kctl doctor` reloads a kong.conf that it has repaired. The boot gate, a command that runs just
//! before Kong starts, edits the file for that start.

use std::path::Path;

use kctl_host::durable::ensure_room;
use kctl_kong::admin_api;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_reconcile::wanted::WantedPlugins;

use super::Changer;
use crate::changes::preconditions::check_reload_preconditions;
use crate::changes::reload::ReloadFailure;
use crate::conf_edit::{change_for, read_and_edit_conf};
use crate::entities::memory_only::IfBroken;
use crate::entities::{check_posted_config_allows, check_reload_keeps_entities};
use crate::node::KongNode;
use crate::render::KongCommand;
use crate::render::prepare::prepare;
use crate::servers::renew::check_owns_servers;

impl Changer {
    /// Makes the running Kong load kong.conf as it is. `environment` has the `KONG_*` variables.
    pub async fn reload_current_conf(&self, environment: Environment) -> Result<(), Failure> {
        self.node.detect_version().await?;
        let tree = self.node.running_processes()?;
        let conf = self.node.read_conf()?;
        let prepared = self.node.read_prepared()?;
        let names = conf.conf.plugins()?;

        check_can_reload_conf(&self.node, &prepared, &tree, &names).await?;

        let cli = self.node.cli(Some(&tree))?;
        let command = KongCommand { cli, environment };
        // The proof expects no particular plugin, only new workers with the file's link directory.
        let wanted = WantedPlugins {
            link_dir: conf.conf.link_dir(&self.node.managed_path),
            ..WantedPlugins::default()
        };
        prepare(&self.node, &command).await?;
        let ignore_progress = &|_| {};
        self.reload(&wanted, &[], Purpose::Change, &command, ignore_progress)
            .await
            .map_err(ReloadFailure::into_failure)
    }

    pub async fn prepare_prefix(&self, environment: Environment) -> Result<(), Failure> {
        self.node.detect_version().await?;
        let tree = ProcessTree::of(self.node.prefix());
        let cli = self.node.cli(tree.as_ref())?;
        prepare(&self.node, &KongCommand { cli, environment }).await
    }

    /// Writes `wanted` into the files of a Kong that is down. Returns whether kong.conf changed.
    pub fn configure_next_start(&self, wanted: &WantedPlugins) -> Result<bool, Failure> {
        if let Some(tree) = ProcessTree::of(self.node.prefix()) {
            let message = format!(
                "Kong already runs (process {}); its agent makes and proves this change",
                tree.master.pid
            );
            return Err(Failure::new(Code::KONG_RUNNING, message));
        }
        // The edit is small, so the free disk space that the agent always demands is enough.
        let bytes_beyond_headroom = 0;
        let conf_dir = self.node.config.conf.parent().unwrap_or(Path::new("/"));
        ensure_room(
            &[conf_dir, &self.node.config.state_dir],
            bytes_beyond_headroom,
        )?;

        let change = change_for(&self.node, wanted);
        let (conf, preview) = read_and_edit_conf(&self.node, &change)?;
        self.write_files(&change, wanted)?;
        Ok(preview != conf.text)
    }
}

/// Checks that a reload with the plugins `names` would succeed, and lose no configuration.
async fn check_can_reload_conf(
    node: &KongNode,
    prepared: &KongEnv,
    tree: &ProcessTree,
    names: &[String],
) -> Result<(), Failure> {
    // A reload replaces the servers of Go plugins, which only their owner may do.
    check_owns_servers(&node.config.lua_dir)?;
    let no_change = WantedPlugins::default();
    check_reload_keeps_entities(node, prepared, &no_change).await?;
    // A configuration from `POST /config` must not use a plugin that `names` lacks.
    check_posted_config_allows(node, prepared, names, IfBroken::Reload).await?;
    match check_reload_preconditions(node, prepared, tree, names).await {
        // The reload may be what repairs an Admin API that does not answer.
        Err(failure) if admin_api::FAILURES.contains(&failure.code) => Ok(()),
        result => result,
    }
}
