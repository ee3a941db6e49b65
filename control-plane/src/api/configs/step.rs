//! Writes the configurations of an `apply` that has several steps.
//!
//! The installs before this step can take hours. So the step compares again, and stops the change
//! rather than write an unreviewed difference, or overwrite a command that came in between.

use std::collections::BTreeMap;

use kctl_admission::choose_check;
use kctl_admission::configs::step::{
    build_update, ensure_no_problem, list_later_revisions, list_removed_plugins, outdated,
    parse_step,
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
        let later = self
            .member
            .with_state(|state| list_later_revisions(state, group, change));
        let removed = list_removed_plugins(change);

        // A comparison takes seconds on a large gateway, and the update makes its own.
        if step.only_planned || !later.is_empty() || !removed.is_empty() {
            let compared = self
                .compare_with_kong(group.clone(), request.clone(), Assumptions::default(), None)
                .await?;
            let changes = &compared.answer.comparison.changes;
            let mut due: Vec<_> = changes.iter().map(change_view).collect();
            if !removed.is_empty() && request.prune.is_some() {
                request.prune = None;
                request
                    .delete
                    .extend(spare_configs_of_removals(&mut due, &removed));
            }
            if step.only_planned && !covers(&step.planned, &step.unplanned, &due) {
                return Err(outdated("the configurations in Kong"));
            }
            let by_id: BTreeMap<_, _> = due.iter().map(|change| (&change.id, change)).collect();
            if let Some((_, edit)) = self
                .revisions
                .find_edit(group, later, |edit| by_id.get(&edit.id).copied())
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
            check: choose_check(step.no_traffic_check),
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
