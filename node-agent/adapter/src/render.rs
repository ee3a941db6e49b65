//! Makes sure that a change of plugins does not change Kong's other settings by accident.
//!
//! `kong prepare` renders all of Kong's settings and nginx's files anew, from kong.conf, `KONG_*`
//! variables and an nginx template. If the agent ran it with other variables or another template
//! than Kong's start did, a reload would silently change more than the plugins.
//!
//! A trial `prepare` in a temporary prefix shows whether that would happen. Its result is kept
//! while the master, the settings and the template stay the same.
//!
//! `prepared` has the settings of the last real `kong prepare`, from `.kong_env`.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub(crate) mod fast_prepare;
mod nginx_test;
pub(crate) mod prepare;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::guarded;
use kctl_kong::conf::effective::{EnvironmentCache, Renderer};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::conf::rendered::NginxFiles;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::KongCli;
use kctl_kong::process::{ProcessTree, supervised};
use kctl_kong::scratch::Scratch;
use kctl_protocol::spec::Failure;
use kctl_reconcile::managed_settings;
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;

use self::nginx_test::PassedTest;
use self::prepare::prepared_path;
use crate::node::KongNode;
use crate::runtime::upgrade_watch::UpgradeWatch;

/// Kong's command line, and the `KONG_*` variables to run it with.
pub(crate) struct KongCommand {
    pub cli: KongCli,
    pub environment: Environment,
}

#[derive(Debug)]
pub(crate) struct ConfRenderer {
    node: Arc<KongNode>,
    /// What the last trial `prepare` has rendered, and the variables that it needed.
    pub environment: EnvironmentCache,
    /// Whether another version of Kong than the running one now renders. Observations update it.
    upgrade: Arc<Mutex<UpgradeWatch>>,
    /// The last `nginx -t`, if it passed. A change that follows soon need not repeat it.
    passed_nginx_test: Mutex<Option<PassedTest>>,
}

impl ConfRenderer {
    pub fn new(node: &Arc<KongNode>, upgrade: &Arc<Mutex<UpgradeWatch>>) -> Self {
        Self {
            node: node.clone(),
            environment: EnvironmentCache::default(),
            upgrade: upgrade.clone(),
            passed_nginx_test: Mutex::default(),
        }
    }

    /// Checks that a reload keeps nginx's configuration. Uses what [`Self::infer_environment`] has
    /// rendered, and runs no command.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub(crate) fn check_keeps_nginx_conf(
        &self,
        cli: &KongCli,
        tree: &ProcessTree,
    ) -> Result<(), Failure> {
        // Skip the check when resuming an interrupted edit. It passed before that edit began, and
        // an interrupted `kong prepare` may have left incomplete files to compare with.
        let pending_edit = self.node.state_file.snapshot().pending;
        if pending_edit.is_some_and(|edit| edit.master == Some(tree.master)) {
            return Ok(());
        }
        let advice =
            "name that file as kong.nginx_conf in the agent's configuration and restart the agent";
        self.environment
            .rendered()
            .check(self.node.prefix(), cli.template_path(), advice)
    }

    /// Fills the cache of [`Self::infer_environment`] before a change, whose plugins are not known
    /// yet. Any failure only gives `None`, because the change itself renders again and reports it.
    pub(crate) async fn render_ahead(&self) -> Option<KongCommand> {
        let conf = self.node.read_conf().ok()?;
        let prepared = self.node.read_prepared().ok()?;
        let tree = ProcessTree::of(self.node.prefix())?;
        let no_plugins = WantedPlugins::default();
        self.infer_command(&conf.text, &prepared, &no_plugins, Some(&tree))
            .await
            .ok()
    }

    /// Kong's command line, with the result of [`Self::infer_environment`].
    pub(crate) async fn infer_command(
        &self,
        text: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        tree: Option<&ProcessTree>,
    ) -> Result<KongCommand, Failure> {
        let cli = self.node.cli(tree)?;
        let environment = self
            .infer_environment(&cli, text, prepared, wanted, tree)
            .await?;
        Ok(KongCommand { cli, environment })
    }

    /// Finds the `KONG_*` variables to run `kong prepare` with, so that rendering the kong.conf
    /// `text` changes only the settings that kctl manages.
    pub(crate) async fn infer_environment(
        &self,
        cli: &KongCli,
        text: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        tree: Option<&ProcessTree>,
    ) -> Result<Environment, Failure> {
        if self.node.dialect().reload_method == ReloadMethod::Restart {
            // This Kong has no command to render with. The callers already checked where plugins
            // and paths come from.
            return Ok(Environment::new());
        }

        let changing_keys = changing_keys(&self.node, text, wanted, prepared)?;
        let renderer = Renderer {
            cli,
            prefix: self.node.prefix(),
            timeout: self.node.limits.command,
            managed_keys: &changing_keys,
        };
        let master = tree.map(|tree| tree.master);
        let inferred = self
            .environment
            .infer(&renderer, text, prepared, master)
            .await;
        // Settings may differ because another version of Kong was installed meanwhile. Say so then.
        let inferred = inferred.map_err(|failure| self.upgrade.lock().explain(failure))?;
        // In a container, also pass on the variables that Kong was started with, because
        // migrations read `KONG_DATABASE` from the result. The inferred values come last and win,
        // because they reproduce the running settings.
        let mut environment = supervised::environment();
        environment.extend(inferred);
        Ok(environment)
    }
}

/// Checks for `kctl doctor --fix` that a reload would use the same nginx template as the running
/// Kong. It renders the settings of the last `kong prepare`, because those in kong.conf may differ
/// on purpose. Passes if there is nothing to compare with.
pub(crate) async fn check_keeps_template(node: &KongNode) -> Result<(), Failure> {
    if node.detect_version().await?.reload_method != ReloadMethod::Reload {
        return Ok(());
    }
    let Some(tree) = ProcessTree::of(node.prefix()) else {
        return Ok(());
    };
    let Ok(prepared) = node.read_prepared() else {
        return Ok(());
    };
    let Ok(settings) = guarded::read(prepared_path(node)) else {
        return Ok(());
    };

    let cli = node.cli(Some(&tree))?;
    let scratch = Scratch::for_nginx(node.prefix(), &cli)?;
    // Ignore the exit status: Kong writes the files even if nginx then rejects them, which may
    // be the fault to repair.
    let no_variables = Environment::new();
    let timeout = node.limits.command;
    scratch
        .run(&cli, &["prepare"], &settings, &no_variables, timeout)
        .await?;

    // The files name the scratch prefix. For the comparison, `read` puts in the real one.
    let real_prefix = prepared.get("prefix").map_or(node.prefix(), Path::new);
    let rendered = NginxFiles::read(&scratch.prefix(), real_prefix);
    let advice = "pass that file to kctl doctor as --nginx-conf";
    rendered
        .main_only()
        .check(node.prefix(), cli.template_path(), advice)
}

/// The keys whose values may differ from the running Kong once `text` is its kong.conf.
pub(crate) fn changing_keys(
    node: &KongNode,
    text: &[u8],
    wanted: &WantedPlugins,
    prepared: &KongEnv,
) -> Result<BTreeSet<String>, Failure> {
    let new_conf = NodeConf::parse(text, node.dialect().grammar)?;
    let old_conf = node.read_conf()?.conf;
    let proven = node.last_proven_plugins();
    Ok(managed_settings::changing_keys(
        &prepared.conf,
        &old_conf,
        &new_conf,
        &proven,
        wanted,
    ))
}
