//! Writes the configurations of an `apply` that has several steps.
//!
//! The installs before this step can take hours. So the step compares again, and stops the change
//! rather than write an unreviewed difference, or overwrite a command that came in between.

use std::collections::BTreeMap;

use kctl_admission::configs::step::{
    build_update, choose_step_check, ensure_no_problem, list_later_revisions, list_removed_plugins,
    outdated, parse_step,
};
use kctl_admission::configs::update::ConfigUpdate;
use kctl_admission::configs::{accepts_harm, parse_intended};
use kctl_kong_config::exchange::Assumptions;
use kctl_kong_config::prune::spare_configs_of_removals;
use kctl_kong_config::review::covers;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::changes::ChangeRecord;
use kctl_views::configs::change_view;

use super::ConfigApi;

impl ConfigApi {
    pub async fn write_config_step(
        &self,
        group: &GroupName,
        change: &ChangeRecord,
        step: v1::ConfigStepRequest,
    ) -> Result<(), Fault> {
        let mut request = parse_step(&step)?;
        let base = self.revisions.newest_number(group).unwrap_or(0);
        // The revisions that other commands have made since the change began.
        let later_revisions = self
            .member
            .with_state(|state| list_later_revisions(state, group, change));
        let removed_plugins = list_removed_plugins(change);

        // Compare only if a check below needs it. A comparison takes seconds on a large gateway,
        // and `try_apply` makes its own.
        if step.only_planned || !later_revisions.is_empty() || !removed_plugins.is_empty() {
            let compared = self
                .compare_with_kong(group.clone(), request.clone(), Assumptions::default(), None)
                .await?;
            let changes = &compared.answer.comparison.changes;
            let mut differences: Vec<_> = changes.iter().map(change_view).collect();
            // A removal must delete its plugin's configurations itself, so that its undo restores
            // them. So replace the pruning with a list of the other deletions.
            if !removed_plugins.is_empty() && request.prune.is_some() {
                request.prune = None;
                let other_deletions = spare_configs_of_removals(&mut differences, &removed_plugins);
                request.delete.extend(other_deletions);
            }
            // The user has reviewed `planned`. `unplanned` has the fields whose schema the installs
            // have changed since; those may differ too.
            if step.only_planned && !covers(&step.planned, &step.unplanned, &differences) {
                return Err(outdated("the configurations in Kong"));
            }
            // Stop if another command has edited a configuration that this step would write.
            let by_id: BTreeMap<_, _> = differences
                .iter()
                .map(|change| (&change.id, change))
                .collect();
            if let Some((_, edit)) = self
                .revisions
                .find_edit(group, later_revisions, |edit| by_id.get(&edit.id).copied())
                .await?
            {
                return Err(outdated(&format!(
                    "the configuration of {} ({})",
                    edit.plugin, edit.scope
                )));
            }
        }

        let update = ConfigUpdate {
            base: Some(base),
            check: self
                .member
                .with_state(|state| choose_step_check(state, change, &step)),
            max_watch_ms: step.max_watch_ms,
            intended: parse_intended(&step.accept)?,
            variable_values: step.variable_values.clone(),
            is_from_files: true,
            accepts_harm: accepts_harm(&step.accept),
            ..build_update(group, change, change.started, request)
        };
        let accepted = self.try_apply(update.clone()).await?;
        ensure_no_problem(
            &accepted.comparison.unwrap_or_default(),
            &update.request.entries,
        )
    }
}
