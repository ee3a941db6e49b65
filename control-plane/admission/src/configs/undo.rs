//! Decides whether and how a revision of plugin configurations is undone.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::{self, ChangePart, has_ended_harm};
use kctl_state::state::model::Group;
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_views::ViewSources;

use crate::change::{is_harm_seen, repeat_undo};

/// The value of `UndoConfigsRequest::to` if the user named no revision.
pub const UNSPECIFIED: u32 = 0;

/// Rejects an undo of the newest revision if it would bring back configurations that harmed
/// clients. A retried request passes, because its first attempt may have made the newest revision.
pub fn ensure_no_return_to_harm(
    state: &ClusterState,
    group: &GroupName,
    key: &RequestKey,
) -> Result<(), Fault> {
    let Some(Group { configs, .. }) = state.groups.get(group) else {
        return Ok(());
    };
    let is_retry = configs
        .revisions
        .iter()
        .any(|revision| revision.request == *key);
    match &configs.revisions[..] {
        [.., harmful, newest] if !is_retry && has_ended_harm(configs, newest) => {
            let number = harmful.number;
            let message = format!(
                "revision {} ended harm to clients, which revision {number} would bring back",
                newest.number
            );
            let hint = format!(
                "to find another change: {}; to return to it anyway: {}",
                SuggestedCommand::new("history").group(group),
                SuggestedCommand::new("config undo")
                    .arg("--to")
                    .arg(number)
                    .group(group)
            );
            Err(Fault::new(Code::UNDO_RETURNS_TO_HARM, message).hint(hint))
        }
        _ => Ok(()),
    }
}

/// Whether going back to revision `target` is a rescue, an undo that begins during harm. It is if a
/// later revision that is still in effect may be harming clients.
pub fn is_rescue(sources: ViewSources<'_>, name: &GroupName, target: u32) -> bool {
    let Some(group) = sources.state.groups.get(name) else {
        return false;
    };
    effects::list(sources.state, group, &group.changes)
        .into_iter()
        .filter(|effect| effect.undone_by.is_none())
        .filter(|effect| matches!(effect.part, ChangePart::Configs(revision) if revision.number > target))
        .any(|effect| is_harm_seen(sources, name, &effect))
}

pub fn revision_not_found(group: &GroupName, to: u32) -> Fault {
    let message = match to {
        UNSPECIFIED => format!("group {group} has no earlier revision of its configurations"),
        to => format!(
            "group {group} has no revision {to} of its configurations, or it is no longer kept"
        ),
    };
    Fault::new(Code::REVISION_NOT_FOUND, message).hint("kctl config history")
}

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
pub fn choose_revert_check(undo: &ChangeRecord, index: usize) -> TrafficCheck {
    let is_last_step = index + 1 == undo.steps.len();
    if undo.is_rescue && !is_last_step {
        // The check would blame this step for the harm that only a later step ends.
        TrafficCheck::Off
    } else {
        TrafficCheck::Report
    }
}
