//! What the agent remembers on disk about its edits of the declarative file.

use std::collections::BTreeSet;

use kctl_host::durable;
use kctl_kong_config::declarative::DeclarativeEdit;
use kctl_protocol::spec::Failure;
use kctl_reconcile::config_task::FileProgress;

use crate::node::KongNode;

const ENTRIES_FILE: &str = "declared.json";
const PROGRESS_FILE: &str = "declared-revision.json";

/// The ids of the entries that kctl has written into the declarative file. It changes no others.
pub(crate) fn managed_entries(node: &KongNode) -> BTreeSet<String> {
    durable::read_json(&node.config.state_dir.join(ENTRIES_FILE)).unwrap_or_default()
}

/// Updates [`managed_entries`] with the ids that `edit` writes and deletes.
pub(super) fn record_entries(node: &KongNode, edit: &DeclarativeEdit) -> Result<(), Failure> {
    let recorded_ids = managed_entries(node);
    let mut ids = &recorded_ids - &edit.delete;
    ids.extend(edit.put.iter().filter_map(|entry| entry.id.clone()));
    if ids == recorded_ids {
        return Ok(());
    }
    let path = node.config.state_dir.join(ENTRIES_FILE);
    durable::write_json("declarative", &path, &ids)
}

/// Which revision of kctl's configurations the file has.
pub(super) fn read_progress(node: &KongNode) -> FileProgress {
    durable::read_json(&node.config.state_dir.join(PROGRESS_FILE)).unwrap_or_default()
}

pub(super) fn write_progress(node: &KongNode, progress: &FileProgress) -> Result<(), Failure> {
    let path = node.config.state_dir.join(PROGRESS_FILE);
    durable::write_json("declarative", &path, progress)
}
