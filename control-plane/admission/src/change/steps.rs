//! Decides what the steps of a change skip.

use std::collections::BTreeSet;

use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::ClusterState;

use super::ChangePlan;

/// Rejects an undo of configurations that a later change has restored already.
pub fn ensure_undo_has_work(
    plan: &ChangePlan,
    dry_runs: &[v1::ChangeStepDetails],
) -> Result<(), Fault> {
    let only_reverts = plan
        .change
        .steps
        .iter()
        .all(|step| step.kind == ChangeStepKind::Revert);
    let changes_no_config = dry_runs.iter().all(|step| step.configs.is_empty());
    if !only_reverts || !changes_no_config {
        return Ok(());
    }
    let message = match (plan.change.undoes, plan.change.returns_to) {
        (Some(undone), _) => {
            format!("no configuration in Kong has values of change {undone} to take back")
        }
        (None, Some(target)) => format!("Kong has the configurations of change {target} already"),
        (None, None) => return Ok(()),
    };
    Err(Fault::new(Code::NOTHING_TO_UNDO, message)
        .hint(SuggestedCommand::new("history").group(&plan.group)))
}

/// The plugins that are locked now, but will be free for the change: their operation is only a
/// rehearsal, or the change aborts it. The change's dry run skips them, or it would fail.
pub fn list_freed_plugins(state: &ClusterState, plan: &ChangePlan) -> BTreeSet<String> {
    // A rescue aborts an operation that blocks its return to a former release, unless that
    // operation goes back itself.
    let is_rescued = |plugin: &str| {
        let mut steps = plan.change.steps.iter();
        plan.change.is_rescue
            && steps
                .any(|step| step.kind == ChangeStepKind::Return && step.plugins.contains(plugin))
    };
    let giving_way = state
        .live_operations()
        .filter(|operation| operation.group == plan.group)
        .filter(|operation| {
            operation.policy.rehearsal_only
                || (is_rescued(operation.plugin.as_str()) && !operation.policy.purpose.goes_back())
        })
        .map(|operation| operation.plugin.to_string());
    let aborts = plan
        .change
        .steps
        .iter()
        .filter(|step| step.kind == ChangeStepKind::Abort);
    aborts
        .flat_map(|step| step.plugins.clone())
        .chain(giving_way)
        .collect()
}

/// Whether the group still has the plugin. If not, a step skips its removal.
pub fn has_plugin(state: &ClusterState, group: &GroupName, plugin: &str) -> bool {
    state
        .groups
        .get(group)
        .is_some_and(|group| group.plugins.keys().any(|name| name.as_str() == plugin))
}
