//! Makes sure that Kong's commands render what runs, apart from the planned change.
//!
//! One scratch `prepare` shows whether a reload would change other settings (`conf/effective.rs`) or nginx's files
//! (`conf/rendered.rs`). Its result is kept while the master, the settings and the template stay the same.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::path::Path;

use kctl_conf_editor::dialect::ReloadMethod;
use kctl_conf_editor::node_conf::NodeConf;
use kctl_shared::spec::Failure;

use crate::gateway::WantedPlugins;
use crate::gateway::conf::effective::{self, Environment};
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::conf::rendered::NginxFiles;
use crate::gateway::installation::cli::{Cli, Template};
use crate::gateway::kong::Kong;
use crate::gateway::process::{ProcessId, ProcessTree, start_command, supervised};
use crate::gateway::scratch::Scratch;
use crate::guarded;

impl Kong {
    pub(crate) fn template(&self, tree: Option<&ProcessTree>) -> Option<Template> {
        let found = || {
            start_command::template(self.prefix(), tree)
                .or_else(|| self.record.memory().template(tree))
        };
        Some(Template {
            path: self.config.nginx_conf.clone().or_else(found)?,
            prefix: self.prefix().to_owned(),
        })
    }

    /// Checks that a reload keeps nginx's configuration. Uses what [`Self::environment`] has rendered, and runs no command.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub(super) fn keeps_nginx_conf(&self, cli: &Cli, tree: &ProcessTree) -> Result<(), Failure> {
        // The check passed before that edit. An interrupted `prepare` may have left incomplete files since.
        if self
            .record
            .memory()
            .pending
            .is_some_and(|edit| edit.master == Some(tree.master))
        {
            return Ok(());
        }
        let option =
            "name that file as kong.nginx_conf in the agent's configuration and restart the agent";
        self.inferred
            .rendered()
            .check(self.prefix(), cli.template_path(), option)
    }

    /// Checks that a repair of kong.conf keeps the template. Renders the prepared settings, because those in the file
    /// may differ on purpose.
    ///
    /// # Errors
    /// `NGINX_CONF_DIFFERS`.
    pub async fn keeps_template(&self) -> Result<(), Failure> {
        let renders = self.ask_version().await?.takes == ReloadMethod::Reload;
        let (true, Some(tree), Ok(prepared), Ok(settings)) = (
            renders,
            ProcessTree::of(self.prefix()),
            self.prepared(),
            guarded::read(self.prepared_path()),
        ) else {
            return Ok(());
        };

        let cli = self.cli(Some(&tree))?;
        let scratch = Scratch::for_nginx(self.prefix(), &cli)?;
        // Kong writes the files even if nginx then rejects them, which may be the fault to repair.
        scratch
            .run(
                &cli,
                &["prepare"],
                &settings,
                &Environment::new(),
                self.limits.command,
            )
            .await?;

        let rendered = NginxFiles::read(
            &scratch.prefix(),
            prepared.get("prefix").map_or(self.prefix(), Path::new),
        );
        rendered.main_only().check(
            self.prefix(),
            cli.template_path(),
            "pass that file to kctl doctor as --nginx-conf",
        )
    }

    /// Fills the cache of [`Self::environment`].
    pub(crate) async fn render_ahead(&self) -> Option<Environment> {
        let conf = self.conf().ok()?;
        let prepared = self.prepared().ok()?;
        let tree = ProcessTree::of(self.prefix())?;
        let cli = self.cli(Some(&tree)).ok()?;
        self.environment(
            &cli,
            &conf.text,
            &prepared,
            &WantedPlugins::default(),
            Some(tree.master),
        )
        .await
        .ok()
    }

    /// The environment in which rendering `text` changes only settings that kctl manages.
    pub(super) async fn environment(
        &self,
        cli: &Cli,
        text: &[u8],
        prepared: &KongEnv,
        wanted: &WantedPlugins,
        master: Option<ProcessId>,
    ) -> Result<Environment, Failure> {
        if self.dialect().takes == ReloadMethod::Restart {
            // This Kong has no command to render with. The callers already checked where plugins and paths come from.
            return Ok(Environment::new());
        }
        let ours = self.changing_keys(text, wanted, prepared)?;
        let renderer = effective::Renderer {
            cli,
            prefix: self.prefix(),
            limit: self.limits.command,
            ours: &ours,
        };
        let inferred = self
            .inferred
            .settle(&renderer, text, prepared, master)
            .await;
        let inferred = inferred.map_err(|failure| self.upgrade.lock().explain(failure))?;
        // Migrations read `KONG_DATABASE` from the result.
        Ok(supervised::environment()
            .into_iter()
            .chain(inferred)
            .collect())
    }

    /// Keys whose values may differ from the running Kong. These are the keys of kctl's nginx lines, in the current
    /// file, in `text` and in the last proof. They are also the keys of the user's lines that plugins need and that
    /// Kong has not loaded yet, and those that change with kctl's plugin servers.
    pub(super) fn changing_keys(
        &self,
        text: &[u8],
        wanted: &WantedPlugins,
        prepared: &KongEnv,
    ) -> Result<BTreeSet<String>, Failure> {
        let conf = NodeConf::parse(text, self.dialect().grammar)?;
        let present = self.conf()?.conf;
        let mut keys = &present.own_nginx_keys() | &conf.own_nginx_keys();
        keys.extend(super::servers::shared_keys([
            &present,
            &conf,
            &prepared.conf,
        ]));
        let proven = self
            .record
            .memory()
            .proof
            .map(|proof| proof.wanted.nginx())
            .unwrap_or_default();
        keys.extend(
            proven
                .into_iter()
                .chain(wanted.nginx())
                .map(|setting| setting.key),
        );
        let users = conf.users_nginx();
        let running = prepared.conf.nginx();
        let explained = |key: &str| running.iter().all(|s| s.key != key || users.contains(s));
        let needed = wanted.listed.values().flat_map(|release| &release.nginx);
        keys.extend(
            needed
                .filter(|s| users.contains(s) && explained(&s.key))
                .map(|s| s.key.clone()),
        );
        Ok(keys)
    }
}
