//! Applies a person's change to a group's settings, such as its maintenance windows, the keys that
//! must sign its plugins, or a hold, which keeps kctl from changing the group's nodes.
//!
//! A *spec* is the desired state of a node.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::GroupName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::signature;

use super::GroupChange;
use crate::state::command::{Event, LogStamp, Rejection};
use crate::state::model::{ClusterState, Group, Hold, Release};
use crate::state::operation::Operation;
use crate::state::rejections::unknown_group;

/// Most maintenance windows of a group.
pub const MAX_WINDOWS: usize = 50;

/// Applies the command `ChangeGroup`.
pub(in crate::state) fn change_group(
    state: &mut ClusterState,
    at: LogStamp,
    name: &GroupName,
    change: GroupChange,
    reason: String,
) -> Result<Vec<Event>, Rejection> {
    let is_new_setting = !is_already_applied_to_group(state, name, &change);
    let group = state
        .groups
        .get_mut(name)
        .ok_or_else(|| unknown_group(name))?;
    let event = Event::GroupChanged {
        group: name.clone(),
        verb: change.verb().into(),
    };

    let changes_every_spec = is_new_setting && is_part_of_every_spec(&change);
    if is_new_setting {
        if let GroupChange::Signers(keys) = &change {
            ensure_all_signed(group, &state.operations, &state.releases, keys)?;
        }
        store_setting(group, at, change, reason)?;
    }

    // If kctl manages configurations in the group, the spec of the node that writes them also
    // depends on the group's hold and settings.
    if changes_every_spec || group.configs.current().is_some() {
        state.mark_specs_changed(at);
    }
    Ok(vec![event])
}

fn is_part_of_every_spec(change: &GroupChange) -> bool {
    matches!(
        change,
        GroupChange::SecretFields { .. } | GroupChange::Signers(_)
    )
}

/// Whether the group already has the setting that `change` asks for.
pub(in crate::state) fn is_already_applied_to_group(
    state: &ClusterState,
    group: &GroupName,
    change: &GroupChange,
) -> bool {
    state.groups.get(group).is_some_and(|record| match change {
        GroupChange::Hold => record.hold.is_some(),
        GroupChange::Unhold => record.hold.is_none(),
        GroupChange::Windows(windows) => record.windows == *windows,
        GroupChange::Expect(nodes) => record.expected_nodes == *nodes,
        GroupChange::SharesDatabase(shares) => record.shares_database == *shares,
        GroupChange::HealConfigs(heal) => record.configs.heal == *heal,
        GroupChange::ConfigsInFiles(in_files) => record.configs.in_files == *in_files,
        GroupChange::SecretFields { plugin, paths } => match record.configs.secrets.get(plugin) {
            Some(stored_paths) => stored_paths == paths,
            None => paths.is_empty(),
        },
        GroupChange::Signers(keys) => record.signers == *keys,
        GroupChange::UndoDenials(undoes) => record.configs.undoes_denials == *undoes,
        GroupChange::MaxWatch(ms) => record.max_watch_ms == *ms,
    })
}

fn store_setting(
    group: &mut Group,
    at: LogStamp,
    change: GroupChange,
    reason: String,
) -> Result<(), Rejection> {
    match change {
        GroupChange::Hold => {
            group.hold = Some(Hold {
                reason,
                since: at.proposed_at,
                drain: false,
            })
        }
        GroupChange::Unhold => group.hold = None,
        GroupChange::Windows(windows) => {
            if windows.len() > MAX_WINDOWS {
                let message = format!("a group has at most {MAX_WINDOWS} maintenance windows");
                return Err(
                    Rejection::new(Code::WINDOW_INVALID, message).hint("kctl group set --help")
                );
            }
            group.windows = windows;
        }
        GroupChange::Expect(nodes) => group.expected_nodes = nodes,
        GroupChange::SharesDatabase(shares) => group.shares_database = shares,
        GroupChange::HealConfigs(heal) => group.configs.heal = heal,
        GroupChange::ConfigsInFiles(in_files) => group.configs.in_files = in_files,
        GroupChange::SecretFields { plugin, paths } => {
            group.configs.secrets.insert(plugin, paths);
            // An empty list of paths deletes the plugin's entry.
            group.configs.secrets.retain(|_, paths| !paths.is_empty());
        }
        GroupChange::Signers(keys) => group.signers = keys,
        GroupChange::UndoDenials(undoes) => group.configs.undoes_denials = undoes,
        GroupChange::MaxWatch(ms) => group.max_watch_ms = ms,
    }
    Ok(())
}

/// Checks that one of `keys` has signed each release that the group has, or is installing.
fn ensure_all_signed(
    group: &Group,
    operations: &BTreeMap<OperationId, Operation>,
    releases: &BTreeMap<Digest, Release>,
    keys: &BTreeSet<String>,
) -> Result<(), Rejection> {
    for (plugin, record) in &group.plugins {
        let operation = record.operation.as_ref().and_then(|id| operations.get(id));
        let incoming_release = operation.map(|operation| operation.release);
        for digest in record.release.into_iter().chain(incoming_release) {
            let signatures = releases
                .get(&digest)
                .into_iter()
                .flat_map(|release| &release.signatures);
            signature::check(keys, signatures.map(String::as_str), plugin, &digest)?;
        }
    }
    Ok(())
}
