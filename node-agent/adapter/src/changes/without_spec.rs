//! Reloads and edits kong.conf for two callers that act outside the agent's loop.
//!
//! `kctl doctor` reloads a file that it has repaired. The *boot gate*, which runs just before Kong
//! starts, edits the file. Nothing here rolls back after a failure.
//!
//! The *link directory* has links to the releases that Kong loads. The *proof* is the check of the
//! new workers after a reload.

use std::path::{Path, PathBuf};

use kctl_host::durable::ensure_room;
use kctl_kong::admin_api;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::environment::Environment;
use kctl_kong::process::ProcessTree;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Failure, Purpose};
use kctl_reconcile::wanted::WantedPlugins;

use super::reload::ReloadFailure;
use crate::entities::memory_only::IfBroken;
use crate::{Kong, entities};

impl Kong {
    /// Loads the current kong.conf: prepare, reload, prove.
    ///
    /// # Errors
    /// As [`kctl_reconcile::gateway::Changes::enact`]. After an error, the prefix stays
    /// prepared from the file, regardless of the running configuration.
    pub async fn reload_current_conf(&self, environment: &Environment) -> Result<(), Failure> {
        let _change_guard = self.changes.lock().await;
        self.node.detect_version().await?;
        let tree = self.node.running_processes()?;
        let conf = self.node.read_conf()?;
        let prepared = self.node.read_prepared()?;
        let names = conf.conf.plugins()?;

        self.check_can_reload_conf(&prepared, &tree, &names).await?;

        let cli = self.node.cli(Some(&tree))?;
        // The proof expects no particular plugin, only new workers with the file's link directory.
        let wanted = WantedPlugins {
            link_dir: conf.conf.link_dir(&self.node.managed_path),
            ..WantedPlugins::default()
        };
        self.prepare(&cli, environment).await?;
        let no_new_releases = &[];
        // The closure discards the reports of progress.
        self.reload(
            &wanted,
            no_new_releases,
            Purpose::Change,
            &cli,
            environment,
            &|_| {},
        )
        .await
        .map_err(ReloadFailure::into_failure)
    }

    /// Checks that a reload with the plugins `names` would succeed, and lose no configuration.
    async fn check_can_reload_conf(
        &self,
        prepared: &KongEnv,
        tree: &ProcessTree,
        names: &[String],
    ) -> Result<(), Failure> {
        // A reload replaces the servers of Go plugins, which only their owner may do.
        self.check_owns_servers()?;
        let no_change = WantedPlugins::default();
        entities::check_reload_keeps_entities(&self.node, prepared, &no_change).await?;
        // A configuration from `POST /config` must not use a plugin that `names` lacks.
        let if_admin_api_is_broken = IfBroken::Reload;
        entities::check_posted_config_allows(&self.node, prepared, names, if_admin_api_is_broken)
            .await?;
        match self.check_reload_preconditions(prepared, tree, names).await {
            // The reload may be what repairs an Admin API that does not answer.
            Err(failure) if admin_api::FAILURES.contains(&failure.code) => Ok(()),
            result => result,
        }
    }

    /// Renders kong.conf into the prefix without a signal to Kong.
    ///
    /// # Errors
    /// `PREPARE_FAILED`, `KONG_NOT_FOUND`, `KONG_HANGS`.
    pub async fn prepare_prefix(&self, environment: &Environment) -> Result<(), Failure> {
        let _change_guard = self.changes.lock().await;
        self.node.detect_version().await?;
        let tree = ProcessTree::of(self.node.prefix());
        let cli = self.node.cli(tree.as_ref())?;
        self.prepare(&cli, environment).await
    }

    /// The plugins that kong.conf lists, and the link directory on its Lua path.
    ///
    /// # Errors
    /// The codes for a configuration file that cannot be read.
    pub fn read_configured_plugins(&self) -> Result<(Vec<String>, Option<PathBuf>), Failure> {
        let conf = self.node.read_conf()?.conf;
        Ok((conf.plugins()?, conf.link_dir(&self.node.managed_path)))
    }

    /// Makes kong.conf match `wanted` before Kong's next start. Returns whether the file had to
    /// change. Does not run `kong prepare`: the service that starts Kong does that, in the
    /// environment that only it knows.
    ///
    /// # Errors
    /// `KONG_RUNNING`, and the codes of the file and its editor; the file is untouched after each.
    pub async fn configure_next_start(&self, wanted: &WantedPlugins) -> Result<bool, Failure> {
        let _change_guard = self.changes.lock().await;
        if let Some(tree) = ProcessTree::of(self.node.prefix()) {
            let message = format!(
                "Kong already runs (process {}); its agent makes and proves this change",
                tree.master.pid
            );
            return Err(Failure::new(Code::KONG_RUNNING, message));
        }
        // The edit is small, so the free disk space that the agent always demands is enough.
        let bytes_beyond_headroom = 0;
        ensure_room(
            &[
                self.node.config.conf.parent().unwrap_or(Path::new("/")),
                &self.node.config.state_dir,
            ],
            bytes_beyond_headroom,
        )?;

        let change = self.change_for(wanted);
        let (conf, preview) = self.read_and_edit_conf(&change)?;
        let will_conf_change = preview != conf.text;
        self.write_conf_and_declarative_file(&change, wanted)?;
        Ok(will_conf_change)
    }
}
