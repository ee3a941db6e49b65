//! Decides how an undo writes plugin configurations.

use std::collections::BTreeSet;

use kctl_kong_config::exchange::ConfigRequest;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::operation::TrafficCheck;

use super::step::build_update;
use super::update::ConfigUpdate;
use crate::change::repeat_undo;
use crate::revision::list_revertible_plugins;

/// The update that writes `request` for step `index` of `undo`, which restores configurations.
/// `base` is the newest revision on which the request rests.
pub fn build_revert(
    state: &ClusterState,
    group: &GroupName,
    (undo, index): (&ChangeRecord, usize),
    options: &v1::ConfigStepRequest,
    request: ConfigRequest,
    base: Option<u32>,
) -> ConfigUpdate {
    let step = &undo.steps[index];
    let update = ConfigUpdate {
        reverts: step.reverts,
        undo_to: options.to_revision,
        is_rescue: undo.is_rescue,
        base,
        check: choose_revert_check(undo, index, options),
        max_watch_ms: options.max_watch_ms,
        // The request for the undo has passed this check.
        intended: super::parse_intended(&options.accept).unwrap_or_default(),
        // A return to a whole revision has no conflicts, and so needs no hint.
        command: step.reverts.map(|_| suggest_repeat(state, group, undo)),
        ..build_update(group, undo, index, request)
    };
    let Some(number) = step.takes_back.and(step.reverts) else {
        return update;
    };
    let record = state.groups.get(group);
    let harm = record.and_then(|record| record.configs.revision(number)?.harm());
    ConfigUpdate {
        reason: match harm {
            Some(harm) => format!("the change did harm: {}", harm.code),
            None => "the change failed".to_owned(),
        },
        undo_to: Some(number - 1),
        is_rescue: harm.is_some(),
        is_way_back: true,
        command: Some(repeat_undo(undo.number, &[])),
        ..update
    }
}

/// The plugins whose edits step `index` of `undo` takes back. The way back leaves out those whose
/// configurations a removal has deleted since.
pub fn list_reverted_plugins(
    state: &ClusterState,
    group: &GroupName,
    undo: &ChangeRecord,
    index: usize,
) -> BTreeSet<String> {
    let step = &undo.steps[index];
    let record = state.groups.get(group);
    let number = step.takes_back.and(step.reverts);
    match record.and_then(|record| record.configs.revision(number?)) {
        Some(revision) => &step.plugins & &list_revertible_plugins(state, group, revision),
        None => step.plugins.clone(),
    }
}

/// The `kctl undo` command that repeats `undo`. If `undo` takes back only some plugins of the
/// undone change, the command names them with `--plugin`.
fn suggest_repeat(state: &ClusterState, name: &GroupName, undo: &ChangeRecord) -> SuggestedCommand {
    let number = undo.undoes.unwrap_or_default();
    let undone = state
        .groups
        .get(name)
        .and_then(|group| group.change(number));
    let plugins = undo.list_plugins();
    if undone.is_none_or(|undone| undone.list_plugins().is_subset(&plugins)) {
        repeat_undo(number, &[])
    } else {
        repeat_undo(number, &Vec::from_iter(plugins))
    }
}

/// Chooses how traffic is checked after step `index` of `undo`, which restores configurations.
fn choose_revert_check(
    undo: &ChangeRecord,
    index: usize,
    options: &v1::ConfigStepRequest,
) -> TrafficCheck {
    let is_last_step = index + 1 == undo.steps.len();
    // The check would blame this step for the harm that only a later step ends.
    let is_within_rescue = undo.is_rescue && !is_last_step;
    if options.no_traffic_check || is_within_rescue {
        TrafficCheck::Off
    } else if undo.is_rescue || !is_last_step || undo.steps[index].takes_back.is_some() {
        TrafficCheck::Report
    } else {
        TrafficCheck::Enforce
    }
}
