//! Makes sure that a change of plugins does not change Kong's other settings by accident.
//!
//! `kong prepare` *renders* all of Kong's settings and nginx's files anew, from kong.conf, `KONG_*`
//! variables and an nginx template. If the agent ran it with other variables or another template
//! than Kong's start did, a reload would silently change more than the plugins.
//!
//! One `prepare` in a scratch prefix shows whether that would happen to settings
//! (`conf/effective.rs`) or to nginx's files (`conf/rendered.rs`). Its result is kept while the
//! master, the settings and the template stay the same.
//!
//! `prepared` has the settings of the last real `kong prepare`, from `.kong_env`.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::guarded;
use kctl_kong::conf::effective;
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::conf::rendered::NginxFiles;
use kctl_kong::environment::Environment;
use kctl_kong::installation::cli::Cli;
use kctl_kong::process::{ProcessId, ProcessTree, supervised};
use kctl_kong::scratch::Scratch;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use crate::Kong;

impl Kong {
    /// Checks that a reload keeps nginx's configuration. Uses what [`Self::infer_environment`] has
    /// rendered, and runs no command.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub(super) fn check_keeps_nginx_conf(
        &self,
        cli: &Cli,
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
        self.node
            .environment
            .rendered()
            .check(self.node.prefix(), cli.template_path(), advice)
    }

    /// Checks for `kctl doctor --fix` that a reload would use the same nginx template as the
    /// running Kong. It renders the settings of the last `kong prepare`, because those in kong.conf
    /// may differ on purpose. Passes if there is nothing to compare with.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub async fn check_keeps_template(&self) -> Result<(), Failure> {
        if self.node.detect_version().await?.reload_method != ReloadMethod::Reload {
            return Ok(());
        }
        let Some(tree) = ProcessTree::of(self.node.prefix()) else {
            return Ok(());
        };
        let Ok(prepared) = self.node.read_prepared() else {
            return Ok(());
        };
        let Ok(settings) = guarded::read(self.prepared_path()) else {
            return Ok(());
        };

        let cli = self.node.cli(Some(&tree))?;
        let scratch = Scratch::for_nginx(self.node.prefix(), &cli)?;
        // Ignore the exit status: Kong writes the files even if nginx then rejects them, which may
        // be the fault to repair.
        scratch
            .run(
                &cli,
                &["prepare"],
                &settings,
                &Environment::new(),
                self.node.limits.command,
            )
            .await?;

        // The files name the scratch prefix. For the comparison, `read` puts in the real one.
        let real_prefix = prepared.get("prefix").map_or(self.node.prefix(), Path::new);
        let rendered = NginxFiles::read(&scratch.prefix(), real_prefix);
        rendered.main_only().check(
            self.node.prefix(),
            cli.template_path(),
            "pass that file to kctl doctor as --nginx-conf",
        )
    }

    /// Fills the cache of [`Self::infer_environment`] before a change, whose plugins are not known
    /// yet. Any failure only gives `None`, because the change itself renders again and reports it.
    pub(crate) async fn render_ahead(&self) -> Option<Environment> {
        let conf = self.node.read_conf().ok()?;
        let prepared = self.node.read_prepared().ok()?;
        let tree = ProcessTree::of(self.node.prefix())?;
        let cli = self.node.cli(Some(&tree)).ok()?;
        self.infer_environment(
            &cli,
            &conf.text,
            &prepared,
            &WantedPlugins::default(),
            Some(tree.master),
        )
        .await
        .ok()
    }

    /// Finds the `KONG_*` variables to run `kong prepare` with, so that rendering the kong.conf
    /// `text` changes only the settings that kctl manages.
    pub(super) async fn infer_environment(
        &self,
        cli: &Cli,
        text: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        master: Option<ProcessId>,
    ) -> Result<Environment, Failure> {
        if self.node.dialect().reload_method == ReloadMethod::Restart {
            // This Kong has no command to render with. The callers already checked where plugins
            // and paths come from.
            return Ok(Environment::new());
        }

        let changing_keys = self.changing_keys(text, wanted, prepared)?;
        let renderer = effective::Renderer {
            cli,
            prefix: self.node.prefix(),
            timeout: self.node.limits.command,
            managed_keys: &changing_keys,
        };
        let inferred = self
            .node
            .environment
            .infer(&renderer, text, prepared, master)
            .await;
        // Settings may differ because another version of Kong was installed meanwhile. Say so then.
        let inferred = inferred.map_err(|failure| self.runtime.explain_by_upgrade(failure))?;
        // In a container, also pass on the variables that Kong was started with, because
        // migrations read `KONG_DATABASE` from the result. The inferred values come last and win,
        // because they reproduce the running settings.
        Ok(supervised::environment()
            .into_iter()
            .chain(inferred)
            .collect())
    }

    /// The keys whose values may differ from the running Kong once `text` is its kong.conf.
    pub(super) fn changing_keys(
        &self,
        text: &[u8],
        wanted: &WantedPlugins,
        prepared: &KongEnv,
    ) -> Result<BTreeSet<String>, Failure> {
        let new_conf = NodeConf::parse(text, self.node.dialect().grammar)?;
        let old_conf = self.node.read_conf()?.conf;

        // kctl's nginx lines before and after the edit, and the keys that change with its plugin
        // servers.
        let mut keys = &old_conf.own_nginx_keys() | &new_conf.own_nginx_keys();
        keys.extend(super::servers::user_keys_changed_for_servers([
            &old_conf,
            &new_conf,
            &prepared.conf,
        ]));

        // The nginx settings of the releases that Kong was last proven to run, and of the new ones.
        let proven = self
            .node
            .state_file
            .snapshot()
            .proof
            .map(|proof| proof.wanted.nginx())
            .unwrap_or_default();
        keys.extend(
            proven
                .into_iter()
                .chain(wanted.nginx())
                .map(|setting| setting.key),
        );

        keys.extend(needed_keys_set_by_user(&new_conf, wanted, prepared));
        Ok(keys)
    }
}

/// The keys of nginx settings that a wanted plugin needs, and that the user has already written
/// into `conf`. Kong may not have loaded these lines yet. A key is left out if loading the user's
/// lines would remove one of its running values.
fn needed_keys_set_by_user(
    conf: &NodeConf,
    wanted: &WantedPlugins,
    prepared: &KongEnv,
) -> BTreeSet<String> {
    let user_settings = conf.users_nginx();
    let running_settings = prepared.conf.nginx();
    let mut keys = BTreeSet::new();
    for needed in wanted.listed.values().flat_map(|release| &release.nginx) {
        let keeps_running_values = running_settings
            .iter()
            .filter(|setting| setting.key == needed.key)
            .all(|setting| user_settings.contains(setting));
        if user_settings.contains(needed) && keeps_running_values {
            keys.insert(needed.key.clone());
        }
    }
    keys
}
