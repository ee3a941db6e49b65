//! Keeps an undo from deleting another tool's configurations unless a person has agreed.

use kctl_kong_config::exchange::ConfigSet;
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::changes::ChangeStep;
use kctl_views::ViewSources;

/// `answers` are from the dry runs of the `steps`. `set` has the configurations that kctl manages.
///
/// # Errors
/// `CONSENT_REQUIRED` if a step removes a plugin that may have configurations of other tools.
pub fn ensure_spares_foreign_configs(
    sources: ViewSources<'_>,
    group: &GroupName,
    steps: &[ChangeStep],
    answers: &[&v1::OperationAccepted],
    set: &ConfigSet,
) -> Result<(), Fault> {
    let steps = steps.iter();
    let removals = steps.filter(|step| step.kind == ChangeStepKind::Remove);
    for plugin in removals.flat_map(|step| &step.plugins) {
        let mut previews = answers.iter().filter_map(|answer| answer.preview.as_ref());
        let has_foreign_configs = match previews.find(|preview| preview.plugin == *plugin) {
            Some(preview) if preview.unknown.is_none() => has_foreign_config(preview, set),
            // There is no preview while the plugin's install still runs, and it says `unknown` if
            // no agent has answered. Then any configuration in Kong counts as another tool's.
            _ => sources
                .statuses_of(group)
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

fn has_foreign_config(preview: &v1::RemovePreview, set: &ConfigSet) -> bool {
    // kctl also manages an adopted configuration, but another tool has created it.
    let is_own = |id: &str| set.owned.contains(id) && !set.is_adopted(id);
    let lists_foreign = preview.entities.iter().any(|entity| !is_own(&entity.id));

    // The preview lists only the first configurations, so compare their total with kctl's own too.
    // That works only with a database: the total counts each node's declarative file separately.
    let own_count = set
        .entries
        .iter()
        .filter(|entry| entry.name == preview.plugin && entry.id.as_deref().is_some_and(is_own))
        .count();
    let is_in_database = preview
        .entities
        .iter()
        .all(|entity| entity.declared_in.is_empty());
    lists_foreign || (is_in_database && preview.references as usize > own_count)
}
