//! Adapts the declarative file to a release whose schema has other fields than the running one.
//!
//! Kong rejects the file if it has a value for which the release has no field. So before the
//! reload, the agent edits the file in two ways:
//!
//! - In the entries that kctl wrote, it moves such values under [`WHOLE_CONFIG_KEY`]. They return
//!   when a release has their fields again.
//! - On a return to a former release, it reverts the user's edits that this release rejects.
//!
//! A database needs no write, because Kong skips unknown fields when it reads.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::path::PathBuf;

use kctl_conf_editor::kong_conf::ConfChange;
use kctl_kong::entities::declarative_file::DeclarativeFile;
use kctl_kong::entities::declarative_plugins::{invalid, read_text};
use kctl_kong_config::declarative::{WHOLE_CONFIG_KEY, refit};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;

use super::enact::Changer;
use crate::conf_edit::write_conf;
use crate::entities::{
    declarative_file_path, forget_finished_reverts, has_due_revert, managed_entries, revert_for,
};
use crate::node::KongNode;

impl Changer {
    /// Writes kong.conf, and fits the declarative file to `wanted`.
    pub(crate) fn write_files(
        &self,
        change: &ConfChange,
        wanted: &WantedPlugins,
    ) -> Result<(), Failure> {
        match fit_declarative_file(&self.node, wanted)? {
            // The new text reverts edits of the user, so keep a copy of them, and tell the user.
            Some((file, text)) if revert_for(&self.node, wanted, &file.text).is_some() => {
                file.back_up_reverted()?;
                write_both_files(&self.node, change, &file, &text)?;
                self.notices.lock().reverted_file = Some(describe_revert(&file));
            }
            Some((file, text)) => write_both_files(&self.node, change, &file, &text)?,
            None => write_conf(&self.node, change)?,
        }
        forget_finished_reverts(&self.node, wanted)
    }
}

fn read_declarative_file(node: &KongNode) -> Option<(PathBuf, String)> {
    let path = find_declarative_file(node)?;
    let text = read_text(&path, &node.identity().rights).ok()?;
    Some((path, text))
}

/// Whether the declarative file keeps removed values under [`WHOLE_CONFIG_KEY`].
pub(crate) fn has_kept_values(node: &KongNode) -> bool {
    !managed_entries(node).is_empty()
        && read_declarative_file(node).is_some_and(|(_, text)| text.contains(WHOLE_CONFIG_KEY))
}

/// Returns the declarative file and its text fitted to the releases of `wanted`, or `None` if
/// there is nothing to edit. Writes nothing to the file.
pub(crate) fn fit_declarative_file(
    node: &KongNode,
    wanted: &WantedPlugins,
) -> Result<Option<(DeclarativeFile, String)>, Failure> {
    let managed = managed_entries(node);
    if managed.is_empty() && !has_due_revert(node, wanted) {
        return Ok(None);
    }
    let Some((path, text)) = read_declarative_file(node) else {
        return Ok(None);
    };
    let reverted = revert_for(node, wanted, &text).unwrap_or_else(|| text.clone());
    // If kctl cannot edit its entries, leave them unchanged. Kong then accepts or rejects them.
    let fitted = refit(&reverted, &managed, &node.schemas().of(wanted)).unwrap_or(reverted);
    if fitted == text {
        return Ok(None);
    }

    // Opening the file for an edit reads it again.
    let file = DeclarativeFile::open(path, &node.identity().rights, &node.targets)?;
    if file.text != text {
        let reason = "another program changed it at the same moment";
        return Err(invalid(file.place(), reason));
    }
    Ok(Some((file, fitted)))
}

fn write_both_files(
    node: &KongNode,
    change: &ConfChange,
    file: &DeclarativeFile,
    text: &str,
) -> Result<(), Failure> {
    let staged = file.stage(text)?;

    // Kong must be able to start between the two writes, so the release in kong.conf must
    // always have a field for each value in the declarative file. Hence kong.conf comes first
    // if values are restored, and last if they are removed.
    if restores_values(&file.text, text) {
        write_conf(node, change)?;
        staged.commit()
    } else {
        staged.commit()?;
        write_conf(node, change)
    }
}

fn describe_revert(file: &DeclarativeFile) -> Failure {
    let message = format!(
        "kctl has reverted the configurations in {} that the returning release rejects; \
         your text is beside it, with the ending .rolled-back",
        file.place()
    );
    Failure::new(Code::DECLARATIVE_CONFIG_REVERTED, message)
}

/// Whether an edit puts kept values back, which removes [`WHOLE_CONFIG_KEY`] from their entry.
fn restores_values(old_text: &str, new_text: &str) -> bool {
    new_text.matches(WHOLE_CONFIG_KEY).count() < old_text.matches(WHOLE_CONFIG_KEY).count()
}

/// The path of the declarative file, if Kong has been prepared with one.
pub(crate) fn find_declarative_file(node: &KongNode) -> Option<PathBuf> {
    declarative_file_path(node, &node.read_prepared().ok()?)
}
