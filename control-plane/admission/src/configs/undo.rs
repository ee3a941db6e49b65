//! Decides how an undo writes plugin configurations.

use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::operation::TrafficCheck;

use crate::change::repeat_undo;

/// The `kctl undo` command that repeats `undo`. If `undo` takes back only some plugins of the
/// undone change, the command names them with `--plugin`.
pub fn suggest_repeat(
    state: &ClusterState,
    name: &GroupName,
    undo: &ChangeRecord,
) -> SuggestedCommand {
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
/// Never `Enforce`: a rollback would bring back what the user wants to get rid of.
pub fn choose_revert_check(
    undo: &ChangeRecord,
    index: usize,
    options: &v1::ConfigStepRequest,
) -> TrafficCheck {
    let is_last_step = index + 1 == undo.steps.len();
    // The check would blame this step for the harm that only a later step ends.
    let is_within_rescue = undo.is_rescue && !is_last_step;
    if options.no_traffic_check || is_within_rescue {
        TrafficCheck::Off
    } else {
        TrafficCheck::Report
    }
}
