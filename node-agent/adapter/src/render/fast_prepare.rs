//! A fast replacement for `kong prepare`, for an upgrade or a removal.
//!
//! Kong loads kctl's releases through a directory of links (`gen/N`), and each change gets a new
//! one. In most upgrades, that path is all that changes in the files that `kong prepare` renders,
//! so the agent replaces the text itself. A removal also shortens one line of `.kong_env`. If in
//! doubt, the caller runs the command instead.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::io::{self, Write as _};
use std::path::Path;

use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::durable::{copy_access, fault_point, sorted_entries};
use kctl_host::guarded::GuardedPath;
use kctl_kong::conf::file::ConfFile;
use kctl_kong::conf::kong_env::{self, KongEnv};
use kctl_kong::conf::rendered;
use kctl_kong::process::ProcessTree;

use super::ConfRenderer;
use super::prepare::prepared_path;
use crate::node::KongNode;

/// The name under which tests can inject a fault here.
const STEP: &str = "kong.repoint";
const PLUGINS_KEY: &str = "plugins";

/// What to replace in the prepared files.
#[derive(Debug)]
pub(crate) struct PrefixEdit {
    /// Both directories end with a slash, which keeps `gen/1` from matching `gen/12`.
    from: String,
    to: String,
    /// The new setting `plugins`, if the change drops some.
    plugins: Option<Vec<String>>,
}

impl ConfRenderer {
    /// Plans the shortcut for the change from `conf` to `edited`. Returns `None` if `kong prepare`
    /// might change more than the link directory and `plugins`, or if nginx rejects the prepared
    /// files.
    pub(crate) async fn plan_fast_prepare(
        &self,
        conf: &ConfFile,
        edited: &[u8],
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Option<PrefixEdit> {
        let edited_conf = NodeConf::parse(edited, prepared.dialect.grammar).ok()?;
        let old_dir = prepared.conf.link_dir(&self.node.managed_path)?;
        let new_dir = edited_conf.link_dir(&self.node.managed_path)?;
        let mut edit = PrefixEdit::between(&old_dir, &new_dir);

        let old_text = str::from_utf8(&conf.text).ok()?;
        let repointed_text = old_text.replace(&edit.from, &edit.to);
        if old_dir == new_dir || !is_prefix_up_to_date(&self.node, conf, prepared) {
            return None;
        }
        if repointed_text.as_bytes() != edited {
            // A template of the user may render anything from `plugins`.
            let has_template = self.node.cli(Some(tree)).ok()?.template_path().is_some();
            let repointed = NodeConf::parse(repointed_text.as_bytes(), prepared.dialect.grammar);
            if has_template || !only_drops_custom_plugins(&repointed.ok()?, &edited_conf, prepared)
            {
                return None;
            }
            edit.plugins = Some(edited_conf.plugins().ok()?);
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

        self.nginx_accepts(prepared, tree).await.then_some(edit)
    }
}

/// Whether `new` differs from `old` only by lacking some custom plugins. Kong renders more for a
/// bundled one, such as the shared memory of `prometheus`.
fn only_drops_custom_plugins(old: &NodeConf, new: &NodeConf, prepared: &KongEnv) -> bool {
    let (Ok(old_plugins), Ok(new_plugins)) = (old.plugins(), new.plugins()) else {
        return false;
    };
    let mut kept_plugins = old_plugins;
    kept_plugins.retain(|name| new_plugins.contains(name) || prepared.dialect.bundles(name));

    let mut old_settings = old.to_map();
    let mut new_settings = new.to_map();
    let has_line = old_settings.remove(PLUGINS_KEY).is_some();
    let keeps_line = new_settings.remove(PLUGINS_KEY).is_some();
    // Old Kongs have a second list, which `plugins()` includes.
    let has_second_list = new_settings.contains_key("custom_plugins");
    has_line
        && keeps_line
        && !has_second_list
        && kept_plugins == new_plugins
        && old_settings == new_settings
}

/// Whether the prepared files come from the current kong.conf and the installed Kong.
fn is_prefix_up_to_date(node: &KongNode, conf: &ConfFile, prepared: &KongEnv) -> bool {
    let has_unfinished_change = node.state_file.snapshot().pending.is_some();
    let inputs_changed_at = conf.modified.max(node.installed_at());
    if has_unfinished_change || inputs_changed_at > prepared.modified {
        return false;
    }
    let (Ok(conf_plugins), Ok(prepared_plugins)) = (conf.conf.plugins(), prepared.plugins()) else {
        return false;
    };
    // `has_same_files` covers the files that the settings name, such as certificates.
    conf_plugins == prepared_plugins
        && conf.conf.nginx().is_subset(&prepared.conf.nginx())
        && prepared.has_same_files(node.prefix())
}

/// Edits the prepared files. Returns true only if both the nginx configuration and `.kong_env` name
/// the new link directory afterwards.
pub(crate) fn fast_prepare(node: &KongNode, edit: &PrefixEdit) -> bool {
    let new_dir = &edit.to;
    edit_prepared(node, edit)
        && kong_env::rendered_lua_path(node.prefix()).is_some_and(|path| path.contains(new_dir))
        && node
            .read_prepared()
            .is_ok_and(|prepared| prepared.lua_path().contains(new_dir))
}

/// Edits the prepared files, and returns whether they could be written.
pub(crate) fn edit_prepared(node: &KongNode, edit: &PrefixEdit) -> bool {
    rewrite_prepared_files(node, edit)
        .inspect_err(|error| tracing::debug!(%error, "cannot edit the prepared files"))
        .is_ok()
}

fn rewrite_prepared_files(node: &KongNode, edit: &PrefixEdit) -> io::Result<()> {
    for path in sorted_entries(node.prefix()) {
        if path
            .file_name()
            .is_some_and(|name| rendered::is_rendered_by_kong(&name.to_string_lossy()))
        {
            edit.apply_to(&path)?;
        }
    }
    fault_point(STEP, "rendered")?;

    // `.kong_env` is last, because it tells what the prefix is prepared for.
    edit.apply_to(&prepared_path(node))?;
    fault_point(STEP, "done")
}

impl PrefixEdit {
    pub(crate) fn between(from: &Path, to: &Path) -> Self {
        Self {
            from: format!("{}/", from.display()),
            to: format!("{}/", to.display()),
            plugins: None,
        }
    }

    /// Replaces the file, with its owner and mode. The prefix belongs to Kong's user, so links are
    /// not followed.
    fn apply_to(&self, path: &Path) -> io::Result<()> {
        let place = GuardedPath::to_change(path)?;
        let file = place.open()?;
        let metadata = file.metadata()?;
        let text = io::read_to_string(file)?;
        if !text.contains(&self.from) {
            return Ok(());
        }

        // `pinned` leads through the open directory, so no link can be swapped in on the way.
        kctl_net::file::replace(&place.pinned(), 0o600, |file| {
            copy_access(&metadata, file)?;
            let lines = text.split_inclusive('\n').map(|line| self.edit_line(line));
            file.write_all(String::from_iter(lines).as_bytes())
        })
    }

    fn edit_line(&self, line: &str) -> String {
        match (&self.plugins, line.split_once(" = ")) {
            (Some(plugins), Some((PLUGINS_KEY, _))) => {
                format!("{PLUGINS_KEY} = {}\n", plugins.join(","))
            }
            _ => line.replace(&self.from, &self.to),
        }
    }
}
