//! Points Kong's prepared files at another link directory, which is much faster than `kong prepare`.
//!
//! Most upgrades change nothing else. The agent first checks that Kong renders the same files from kong.conf. Replacing the
//! directory's name then gives the same result as the command. If in doubt, the agent runs the command.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use kctl_conf_editor::node_conf::NodeConf;

use crate::durable::{copy_access, pass, sorted_entries};
use crate::gateway::conf::file::ConfFile;
use crate::gateway::conf::kong_env::{self, KongEnv};
use crate::gateway::conf::rendered;
use crate::gateway::kong::Kong;
use crate::gateway::process::ProcessTree;
use crate::guarded::Place;

const STEP: &str = "kong.repoint";

/// Two directories as they stand in the prepared files, each with its final slash.
#[derive(Debug)]
pub(super) struct Repointing {
    from: String,
    to: String,
}

impl Kong {
    /// What to replace, if the link directory is all that `kong prepare` would change once `conf` is `edited`, and nginx accepts the
    /// prepared files.
    pub(super) async fn repointing(
        &self,
        conf: &ConfFile,
        edited: &[u8],
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Option<Repointing> {
        let name = |conf: &NodeConf| Some(format!("{}/", conf.link_dir(&self.ours)?.to_str()?));
        let from = name(&prepared.conf)?;
        let to = name(&NodeConf::parse(edited, prepared.dialect.grammar).ok()?)?;

        let is_only_edit = from != to
            && str::from_utf8(&conf.text)
                .ok()?
                .replace(&from, &to)
                .as_bytes()
                == edited;
        let is_prepared = self.record.memory().pending.is_none()
            && conf.modified.max(self.installed_at()) <= prepared.modified
            && conf.conf.plugins().ok()? == prepared.plugins().ok()?
            && conf.conf.nginx().is_subset(&prepared.conf.nginx())
            && prepared.has_same_files(self.prefix());
        if !is_only_edit || !is_prepared || prepared.has_references() || self.restarts() {
            return None;
        }

        let cli = self.cli(Some(tree)).ok()?;
        cli.nginx_accepts(tree, self.prefix(), self.limits.command)
            .await
            .then_some(Repointing { from, to })
    }

    /// Points the prepared files at another link directory, and returns whether that worked.
    pub(super) fn repoint(&self, repointing: &Repointing) -> bool {
        self.edit_prepared(repointing)
            && kong_env::rendered_lua_path(self.prefix())
                .is_some_and(|path| path.contains(&repointing.to))
            && self
                .prepared()
                .is_ok_and(|prepared| prepared.lua_path().contains(&repointing.to))
    }

    /// Replaces a directory in the prepared files, and returns whether they could be written.
    pub(super) fn edit_prepared(&self, repointing: &Repointing) -> bool {
        let is_rendered = |path: &&PathBuf| {
            path.file_name()
                .is_some_and(|n| rendered::is_kongs(&n.to_string_lossy()))
        };
        let edit_all = || {
            sorted_entries(self.prefix())
                .iter()
                .filter(is_rendered)
                .try_for_each(|path| repointing.edit(path))?;
            pass(STEP, "rendered")?;
            // This file is last, because it tells what the prefix is prepared for.
            repointing.edit(&self.prepared_path())?;
            pass(STEP, "done")
        };

        edit_all()
            .inspect_err(|error| tracing::debug!(%error, "cannot edit the prepared files"))
            .is_ok()
    }
}

impl Repointing {
    pub(super) fn between(from: &Path, to: &Path) -> Self {
        Self {
            from: format!("{}/", from.display()),
            to: format!("{}/", to.display()),
        }
    }

    /// Replaces the file, with its owner and mode. The prefix belongs to Kong's user, so links are not followed.
    fn edit(&self, path: &Path) -> io::Result<()> {
        let place = Place::to_change(path)?;
        let file = place.open()?;
        let metadata = file.metadata()?;
        let text = io::read_to_string(file)?;
        if !text.contains(&self.from) {
            return Ok(());
        }

        kctl_net::file::replace(&place.pinned(), 0o600, |file| {
            copy_access(&metadata, file)?;
            file.write_all(text.replace(&self.from, &self.to).as_bytes())
        })
    }
}
