//! Reverts the user's edits of the declarative file when a plugin returns to a former release.
//!
//! For an upgrade, the user may write values into the file that only the new release accepts. After
//! a rollback or an undo, Kong would then reject the file. So:
//!
//! 1. Before the upgrade, [`save_reverts`] saves these edits in the agent's state directory.
//! 2. When the former release returns, [`revert_for`] gives the text with the former values.
//! 3. Once that text is written, [`forget_finished_reverts`] deletes the saved edits.
//!
//! `wanted` is always the list of plugins after the change in progress.

use kctl_host::durable;
use kctl_kong_config::declarative::{Rewrite, revert_rewrites};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use serde::{Deserialize, Serialize};

use super::rewrites::Rewrites;
use crate::node::KongNode;

const FILE_NAME: &str = "rewrites.json";

/// The edits to revert when `plugin` returns to the release `digest`, which rejects them.
#[derive(Serialize, Deserialize)]
struct SavedRevert {
    plugin: PluginName,
    digest: Digest,
    /// Each has one plugin configuration, with its values before and after the user's edit.
    rewrites: Vec<Rewrite>,
}

impl SavedRevert {
    /// Whether `wanted` has the release that rejects the edits.
    fn is_due(&self, wanted: &WantedPlugins) -> bool {
        let release = wanted.listed.get(&self.plugin);
        release.is_some_and(|release| release.digest == self.digest)
    }
}

/// Saves the edits that the releases in `before` have `rejected`, for a return to those releases.
pub(crate) fn save_reverts(
    node: &KongNode,
    rejected: &Rewrites,
    before: &WantedPlugins,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    for (plugin, rewrites) in rejected {
        let Some(former) = before.listed.get(plugin) else {
            continue;
        };
        let revert = SavedRevert {
            plugin: plugin.clone(),
            digest: former.digest,
            rewrites: rewrites.clone(),
        };
        // The plugin keeps its release, so saving this would revert the user's edits at once.
        if revert.is_due(wanted) {
            continue;
        }
        // Replace the plugin's older reverts, except one that this very change still has to apply.
        let mut saved = read_reverts(node);
        saved.retain(|older| older.plugin != *plugin || older.is_due(wanted));
        saved.push(revert);
        write_reverts(node, &saved)?;
    }
    Ok(())
}

pub(crate) fn has_due_revert(node: &KongNode, wanted: &WantedPlugins) -> bool {
    read_reverts(node).iter().any(|saved| saved.is_due(wanted))
}

/// The declarative file's `text` without the saved edits that the releases in `wanted` reject.
/// Returns `None` if there is nothing to revert, or if the text cannot be edited.
pub(crate) fn revert_for(node: &KongNode, wanted: &WantedPlugins, text: &str) -> Option<String> {
    let rewrites: Vec<Rewrite> = read_reverts(node)
        .into_iter()
        .filter(|saved| saved.is_due(wanted))
        .flat_map(|saved| saved.rewrites)
        .collect();
    if rewrites.is_empty() {
        return None;
    }
    let reverted = revert_rewrites(text, &rewrites).ok()?;
    (reverted != text).then_some(reverted)
}

/// Deletes the reverts that the change has applied, and those of removed plugins. Call it after
/// writing the files. Otherwise the agent would also revert these edits if the user repeats them.
pub(crate) fn forget_finished_reverts(
    node: &KongNode,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    let mut saved = read_reverts(node);
    let count_before = saved.len();
    saved.retain(|revert| wanted.listed.contains_key(&revert.plugin) && !revert.is_due(wanted));
    if saved.len() == count_before {
        return Ok(());
    }
    write_reverts(node, &saved)
}

fn read_reverts(node: &KongNode) -> Vec<SavedRevert> {
    durable::read_json(&node.config.state_dir.join(FILE_NAME)).unwrap_or_default()
}

fn write_reverts(node: &KongNode, reverts: &[SavedRevert]) -> Result<(), Failure> {
    let path = node.config.state_dir.join(FILE_NAME);
    durable::write_json("declarative", &path, &reverts)
}

/// The warning before an upgrade that a rollback would revert the `rejected` edits.
pub(crate) fn warn_of_revert(rejected: &Rewrites) -> Option<Failure> {
    if rejected.is_empty() {
        return None;
    }
    let plugins: Vec<_> = rejected.keys().map(PluginName::as_str).collect();
    let message = format!(
        "the former release of {} rejects the new values in the declarative file, so a rollback or \
         an undo would revert them there, and keep your text with the ending .rolled-back",
        join_names(&plugins)
    );
    Some(Failure::new(Code::DECLARATIVE_CONFIG_REVERTED, message))
}
