//! A fast replacement for `kong prepare`, for a change that only switches to another link
//! directory.
//!
//! A *link directory* (`gen/N`) holds links to the releases that Kong loads, and each change gets a
//! new one. The *prepared files* are those that `kong prepare` renders from kong.conf into Kong's
//! prefix. In most upgrades, the directory's path is all that changes in these files, so the agent
//! replaces that text itself. If in doubt, the caller runs the command instead.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::io::{self, Write as _};
use std::path::Path;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::durable::{copy_access, fault_point, sorted_entries};
use kctl_host::guarded::Place;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::conf::rendered;
use kctl_kong::process::ProcessTree;

use crate::Kong;

/// The name under which tests can inject a fault here.
const STEP: &str = "kong.repoint";

/// A directory to replace in the prepared files, and its replacement. Both end with a slash.
#[derive(Debug)]
pub(super) struct PathReplacement {
    from: String,
    to: String,
}

impl Kong {
    /// Plans the shortcut for the change from `conf` to `edited`. Returns `None` if `kong prepare`
    /// might change more than the link directory, or if nginx rejects the prepared files.
    pub(super) async fn plan_fast_prepare(
        &self,
        conf: &ConfFile,
        edited: &[u8],
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Option<PathReplacement> {
        let from = self.link_dir_with_slash(&prepared.conf)?;
        let edited_conf = NodeConf::parse(edited, prepared.dialect.grammar).ok()?;
        let to = self.link_dir_with_slash(&edited_conf)?;

        let repointed_text = str::from_utf8(&conf.text).ok()?.replace(&from, &to);
        let changes_only_link_dir = from != to && repointed_text.as_bytes() == edited;

        let is_prefix_up_to_date = self.is_prefix_up_to_date(conf, prepared);
        if !changes_only_link_dir || !is_prefix_up_to_date {
            return None;
        }
        // Kong encrypts values from vaults with the hash of `.kong_env`, which an edit would
        // change.
        if prepared.has_vault_references() {
            return None;
        }
        // The shortcut is only for a Kong that loads changes by a reload.
        if self.node.must_restart() {
            return None;
        }

        self.nginx_accepts(prepared, tree)
            .await
            .then_some(PathReplacement { from, to })
    }

    /// The link directory on the Lua path of `conf`. The slash keeps `gen/1` from matching
    /// `gen/12`.
    fn link_dir_with_slash(&self, conf: &NodeConf) -> Option<String> {
        let link_dir = conf.link_dir(&self.node.managed_path)?;
        Some(format!("{}/", link_dir.to_str()?))
    }

    /// Whether the prepared files come from the current kong.conf and the installed Kong.
    fn is_prefix_up_to_date(&self, conf: &ConfFile, prepared: &KongEnv) -> bool {
        let has_unfinished_change = self.node.state_file.snapshot().pending.is_some();
        if has_unfinished_change {
            return false;
        }
        let inputs_changed_at = conf.modified.max(self.node.installed_at());
        if inputs_changed_at > prepared.modified {
            return false;
        }
        let (Ok(conf_plugins), Ok(prepared_plugins)) = (conf.conf.plugins(), prepared.plugins())
        else {
            return false;
        };
        let are_settings_prepared =
            conf_plugins == prepared_plugins && conf.conf.nginx().is_subset(&prepared.conf.nginx());
        if !are_settings_prepared {
            return false;
        }
        // The files that the settings name, such as certificates, are inputs too.
        prepared.has_same_files(self.node.prefix())
    }

    /// Points the prepared files at another link directory. Returns true only if both the nginx
    /// configuration and `.kong_env` name the new directory afterwards.
    pub(super) fn fast_prepare(&self, replacement: &PathReplacement) -> bool {
        if !self.edit_prepared(replacement) {
            return false;
        }
        let nginx_has_new_dir = kong_env::rendered_lua_path(self.node.prefix())
            .is_some_and(|path| path.contains(&replacement.to));
        if !nginx_has_new_dir {
            return false;
        }
        self.node
            .read_prepared()
            .is_ok_and(|prepared| prepared.lua_path().contains(&replacement.to))
    }

    /// Replaces a directory in the prepared files, and returns whether they could be written.
    pub(super) fn edit_prepared(&self, replacement: &PathReplacement) -> bool {
        self.rewrite_prepared_files(replacement)
            .inspect_err(|error| tracing::debug!(%error, "cannot edit the prepared files"))
            .is_ok()
    }

    fn rewrite_prepared_files(&self, replacement: &PathReplacement) -> io::Result<()> {
        for path in sorted_entries(self.node.prefix()) {
            if path
                .file_name()
                .is_some_and(|name| rendered::is_rendered_by_kong(&name.to_string_lossy()))
            {
                replacement.apply_to(&path)?;
            }
        }
        fault_point(STEP, "rendered")?;

        // `.kong_env` is last, because it tells what the prefix is prepared for.
        replacement.apply_to(&self.prepared_path())?;
        fault_point(STEP, "done")
    }
}

impl PathReplacement {
    pub(super) fn between(from: &Path, to: &Path) -> Self {
        Self {
            from: format!("{}/", from.display()),
            to: format!("{}/", to.display()),
        }
    }

    /// Replaces the file, with its owner and mode. The prefix belongs to Kong's user, so links are
    /// not followed.
    fn apply_to(&self, path: &Path) -> io::Result<()> {
        let place = Place::to_change(path)?;
        let file = place.open()?;
        let metadata = file.metadata()?;
        let text = io::read_to_string(file)?;
        if !text.contains(&self.from) {
            return Ok(());
        }

        // `pinned` leads through the open directory, so no link can be swapped in on the way.
        kctl_net::file::replace(&place.pinned(), 0o600, |file| {
            copy_access(&metadata, file)?;
            file.write_all(text.replace(&self.from, &self.to).as_bytes())
        })
    }
}
