//! What the adapter offers besides the traits of the agent's loop: to `kctl doctor`, to commands
//! with `--local`, and to the boot gate, which runs just before Kong starts.

use std::path::PathBuf;
use std::sync::Arc;

use kctl_conf_editor::dialect::Dialect;
use kctl_kong::environment::Environment;
use kctl_kong::identity::KongIdentity;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use crate::preflight::boot_check::{self, LoadVerdict};
use crate::runtime::upgrade;
use crate::{Kong, render, servers};

impl Kong {
    /// The user and the variables of Kong's master.
    pub fn identity(&self) -> Arc<KongIdentity> {
        self.node.identity()
    }

    /// Runs `kong version` and nothing else, without the cache.
    ///
    /// # Errors
    /// Those of running Kong; `KONG_VERSION_UNKNOWN`, `KONG_VERSION_UNSUPPORTED`.
    pub async fn run_version(&self) -> Result<Dialect, Failure> {
        self.node.run_version().await
    }

    /// Fills the caches, so that a command with `--local` starts faster. Ignores errors; they show
    /// when the agent asks again.
    ///
    /// If the command changes plugins or rehearses (`for_change`), this also starts to render
    /// Kong's settings in the background, because the change will need them.
    pub async fn warm_up(&self, for_change: bool) {
        let on_version = || {
            if for_change {
                let renderer = self.renderer.clone();
                tokio::spawn(async move { renderer.render_ahead().await });
            }
        };
        self.node.warm_up(on_version).await;
    }

    /// Tests the plugin list of `wanted` in a temporary Kong, with the settings of Kong's next
    /// start. `start_variables` are the environment variables of that start.
    pub async fn test_load(
        &self,
        wanted: &WantedPlugins,
        start_variables: &Environment,
    ) -> LoadVerdict {
        boot_check::test_load(&self.node, wanted, start_variables).await
    }

    /// Checks that a reload would use the same nginx template as the running Kong.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub async fn check_keeps_template(&self) -> Result<(), Failure> {
        render::check_keeps_template(&self.node).await
    }

    /// The plugins that kong.conf lists, and kctl's directory on its Lua path.
    ///
    /// # Errors
    /// The codes for a configuration file that cannot be read.
    pub fn read_configured_plugins(&self) -> Result<(Vec<String>, Option<PathBuf>), Failure> {
        let conf = self.node.read_conf()?.conf;
        Ok((conf.plugins()?, conf.link_dir(&self.node.managed_path)))
    }

    /// Loads the current kong.conf: prepare, reload, prove. Does not roll back.
    ///
    /// # Errors
    /// As [`kctl_reconcile::gateway::PluginListChanges::enact`]. After an error, the prefix stays
    /// prepared from the file, regardless of the running configuration.
    pub async fn reload_current_conf(&self, environment: &Environment) -> Result<(), Failure> {
        let changer = self.changer.lock().await;
        changer.reload_current_conf(environment.clone()).await
    }

    /// Renders kong.conf into the prefix without a signal to Kong.
    ///
    /// # Errors
    /// `PREPARE_FAILED`, `KONG_NOT_FOUND`, `KONG_HANGS`.
    pub async fn prepare_prefix(&self, environment: &Environment) -> Result<(), Failure> {
        let changer = self.changer.lock().await;
        changer.prepare_prefix(environment.clone()).await
    }

    /// Makes kong.conf match `wanted` before Kong's next start. Returns whether the file had to
    /// change. Does not run `kong prepare`: the service that starts Kong does that, in the
    /// environment that only it knows.
    ///
    /// # Errors
    /// `KONG_RUNNING`, and the codes of the file and its editor; the file is untouched after each.
    pub async fn configure_next_start(&self, wanted: &WantedPlugins) -> Result<bool, Failure> {
        self.changer.lock().await.configure_next_start(wanted)
    }

    /// Sets up the plugin servers of `wanted`, so that Kong's next start can run them.
    ///
    /// # Errors
    /// Those of [`kctl_kong::servers::ReleaseServer::set_up`].
    pub async fn set_up_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        servers::set_up_servers(&self.node, wanted).await
    }

    /// Starts the plugin servers of `wanted` anew, with their present variables. Only while Kong is
    /// down.
    ///
    /// # Errors
    /// As [`Self::set_up_servers`], and those of [`kctl_kong::servers::ReleaseServer::start`].
    pub async fn restart_servers(&self, wanted: &WantedPlugins) -> Result<(), Failure> {
        servers::restart_servers(&self.node, wanted).await
    }

    /// The directories of the plugin servers that kong.conf does not name. These servers end after
    /// the last old worker.
    pub fn old_servers(&self) -> Vec<PathBuf> {
        servers::old_servers(&self.node)
    }

    /// Whether a change of Kong or of its database is in progress.
    pub fn is_changing(&self) -> bool {
        self.changer.try_lock().is_err()
    }

    /// Whether `kong migrations finish` is outstanding, and has not failed on this node.
    pub fn has_migrations_to_finish(&self) -> bool {
        self.migrator.has_work_to_finish()
    }

    /// The warning to report while this node's migrations are not finished.
    pub fn unfinished_migrations(&self) -> Option<Failure> {
        self.migrator.warn_if_unfinished()
    }

    /// Watches for a package upgrade of Kong. While the installed version differs from the running
    /// one, tests whether it would start. Never returns.
    pub async fn watch_upgrades(&self) {
        upgrade::watch_upgrades(&self.node, &self.observer.upgrade, || self.is_changing()).await;
    }
}
