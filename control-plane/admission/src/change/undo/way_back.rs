//! Builds the requests for a step of a change's way back. They are those of an undo that overwrites
//! nothing and checks no traffic, and rest on the state at the time of the step.

use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_rollout::undo::{UndoObstacle, UndoVerdict};
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;

use super::Planner;
use crate::change::address;

/// # Errors
/// As an undo, if the step would delete what a later change has configured, or has no former state.
pub fn request_way_back(
    sources: ViewSources<'_>,
    name: &GroupName,
    change: &ChangeRecord,
) -> Result<v1::ChangeStepRequest, Fault> {
    let groups = &sources.state.groups;
    let group = groups.get(name).ok_or_else(|| unknown_group(name))?;
    let request = v1::UndoChangeRequest {
        policy: Some(v1::RolloutPolicy {
            no_traffic_check: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let planner = Planner {
        sources,
        request: &request,
        name,
        group,
        undone: change,
        history: sources.undo_planner(name, group, &group.changes),
    };
    let step = &change.steps[change.started];
    if step.kind == ChangeStepKind::Revert {
        return Ok(planner.build_config_step(None));
    }

    let mut requests = v1::ChangeStepRequest::default();
    for effect in planner.history.list_effects(change.number) {
        let ChangePart::Release(operation) = effect.part else {
            continue;
        };
        if Some(effect.step) != step.takes_back || !step.plugins.contains(effect.plugin) {
            continue;
        }
        match planner.history.judge_release(effect, operation) {
            // Nothing of the release is left.
            UndoVerdict::Nothing | UndoVerdict::Refused(UndoObstacle::Replaced(_)) => {}
            UndoVerdict::Refused(obstacle) => {
                planner.fail_unless_overwritable(operation, obstacle)?
            }
            _ if step.kind == ChangeStepKind::Remove => {
                requests.removals.push(planner.build_removal(operation))
            }
            _ => requests.undos.push(planner.build_return(operation)?),
        }
    }
    address(name, change, change.started, &mut requests);
    Ok(requests)
}
