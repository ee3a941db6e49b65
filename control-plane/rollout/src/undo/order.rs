//! Orders the steps that take a change back.
//!
//! The last step goes back first. So Kong only passes through states that it had during the change:
//! a plugin returns before its replacement goes, and a release goes only after the values that need
//! it. But clients that are being harmed must not wait for steps that do not help them.

use std::collections::BTreeSet;

use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_state::state::find_conflict;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::OperationKind;

/// Groups the `effects` of one change, which are newest first, into steps. `suspects` are the
/// plugins that may be harming clients.
pub fn order_steps<'a>(
    state: &ClusterState,
    effects: &[PartEffect<'a>],
    suspects: &BTreeSet<String>,
) -> Vec<Vec<PartEffect<'a>>> {
    let (urgent, others): (Vec<_>, Vec<_>) = effects.iter().partition(|effect| {
        suspects.contains(effect.plugin) && can_go_back_alone(state, effects, effect.plugin)
    });
    [reverse_steps(&urgent), reverse_steps(&others)].concat()
}

fn reverse_steps<'a>(effects: &[PartEffect<'a>]) -> Vec<Vec<PartEffect<'a>>> {
    let steps = effects.chunk_by(|a, b| a.step == b.step);
    let mut steps: Vec<_> = steps.map(<[_]>::to_vec).collect();
    for index in 1..steps.len() {
        let follows_revert = matches!(steps[index - 1][0].part, ChangePart::Configs(_));
        if follows_revert && steps[index].iter().any(is_forced_upgrade) {
            steps.swap(index - 1, index);
        }
    }
    steps
}

/// An upgrade that needed `--force-config` brought a schema that rejects the former configurations.
fn is_forced_upgrade(effect: &PartEffect<'_>) -> bool {
    matches!(effect.part, ChangePart::Release(operation)
        if operation.force_config && operation.previous.is_some())
}

/// Whether `plugin` can go back while the others of the change still have their new state.
fn can_go_back_alone(state: &ClusterState, effects: &[PartEffect<'_>], plugin: &str) -> bool {
    let (own, others): (Vec<_>, Vec<_>) =
        effects.iter().partition(|effect| effect.plugin == plugin);
    // It may have replaced another plugin, whose routes would be left with neither.
    let may_be_replacement = own.iter().any(may_add) && others.iter().any(may_take_away);
    let shares_module = own
        .iter()
        .any(|own| others.iter().any(|other| has_conflict(state, own, other)));
    !may_be_replacement && !shares_module
}

/// Whether the effect may have put its plugin on routes.
fn may_add(effect: &PartEffect<'_>) -> bool {
    match effect.part {
        ChangePart::Release(operation) => operation.kind == OperationKind::Install,
        ChangePart::Configs(_) => may_edit_whole_config(effect),
    }
}

/// Whether the effect may have taken its plugin off routes.
fn may_take_away(effect: &PartEffect<'_>) -> bool {
    match effect.part {
        ChangePart::Release(operation) => operation.kind == OperationKind::Remove,
        ChangePart::Configs(_) => may_edit_whole_config(effect),
    }
}

fn may_edit_whole_config(effect: &PartEffect<'_>) -> bool {
    effect.edits().is_none_or(super::may_edit_whole_config)
}

/// Whether the release from before `own` cannot run beside the release that `other` has brought.
fn has_conflict(state: &ClusterState, own: &PartEffect<'_>, other: &PartEffect<'_>) -> bool {
    let (ChangePart::Release(own), ChangePart::Release(other)) = (own.part, other.part) else {
        return false;
    };
    let former = own.former_release();
    let former = former.and_then(|former| state.releases.get(&former.release));
    former
        .zip(state.releases.get(&other.release))
        .is_some_and(|(former, other)| find_conflict(former, other).is_some())
}
