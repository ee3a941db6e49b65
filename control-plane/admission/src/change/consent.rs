//! Keeps an undo from deleting another tool's configurations unless a person has agreed.

use kctl_kong_config::exchange::ConfigSet;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_views::ViewSources;

use super::ChangePlan;

/// `steps` are the dry runs of the undo's steps, and `set` has the configurations that kctl manages.
///
/// # Errors
/// `CONSENT_REQUIRED` if the undo removes a plugin that may have configurations of other tools.
pub fn ensure_spares_foreign_configs(
    sources: ViewSources<'_>,
    plan: &ChangePlan,
    steps: &[v1::ChangeStepDetails],
    set: &ConfigSet,
) -> Result<(), Fault> {
    let removals = plan.change.steps.iter();
    let removals = removals.filter(|step| step.kind == ChangeStepKind::Remove);
    for plugin in removals.flat_map(|step| &step.plugins) {
        let answers = steps.iter().flat_map(|step| &step.operations);
        let mut previews = answers.filter_map(|answer| answer.preview.as_ref());
        let has_foreign_configs = match previews.find(|preview| preview.plugin == *plugin) {
            Some(preview) if preview.unknown.is_none() => lists_foreign_config(preview, set),
            // The plugin's install still runs, or no agent has answered.
            _ => sources
                .statuses_of(&plan.group)
                .any(|status| status.kong.in_use.contains(plugin)),
        };
        if has_foreign_configs {
            let message = format!(
                "the undo removes {plugin}, with configurations that were created without kctl"
            );
            let hint = "add --dry-run to see them, or --yes to delete them";
            return Err(Fault::new(Code::CONSENT_REQUIRED, message).hint(hint));
        }
    }
    Ok(())
}

fn lists_foreign_config(preview: &v1::RemovePreview, set: &ConfigSet) -> bool {
    let is_own = |id: &str| set.owned.contains(id) && !set.is_adopted(id);
    let own_count = set
        .entries
        .iter()
        .filter(|entry| entry.name == preview.plugin && entry.id.as_deref().is_some_and(is_own))
        .count();
    // The preview lists only the first entities. With declarative files, it counts those of each node.
    let is_in_database = preview
        .entities
        .iter()
        .all(|entity| entity.declared_in.is_empty());
    preview.entities.iter().any(|entity| !is_own(&entity.id))
        || (is_in_database && preview.references as usize > own_count)
}
