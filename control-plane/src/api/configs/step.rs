//! Writes the configurations of an `apply` that has several steps.
//!
//! The installs before this step can take hours. So the step compares again, and stops the change
//! rather than write an unreviewed difference, or overwrite a command that came in between.

use std::collections::{BTreeMap, BTreeSet};

use kctl_admission::change::step_id;
use kctl_admission::configs::{accepts_harm, parse_intended};
use kctl_admission::max_watch;
use kctl_kong_config::prune::spare_configs_of_removals;
use kctl_kong_config::review::covers;
use kctl_kong_config::{Entry, exchange};
use kctl_protocol::change::ChangeStepKind;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::ClusterState;
use kctl_state::state::changes::Change;
use kctl_state::state::changes::effects::{self, Part};
use kctl_state::state::operation::RequestKey;
use kctl_views::configs::change_view;

use super::{ConfigUpdate, choose_check, parse_change};
use crate::api::Api;

/// Checks what needs no Kong: the plugins may not be installed yet.
pub(in crate::api) fn validate_config_step(step: &v1::ConfigStepRequest) -> Result<(), Fault> {
    parse_intended(&step.accept)?;
    max_watch::validate(step.max_watch_ms)?;
    parse_step(step).map(drop)
}

fn parse_step(step: &v1::ConfigStepRequest) -> Result<exchange::Request, Fault> {
    let configs = step.configs.as_ref().ok_or_else(|| {
        Fault::new(
            Code::INVALID_REQUEST,
            "a step of configurations has no `configs`",
        )
        .hint("leave the step out")
    })?;
    parse_change(configs)
}

/// The update that makes the revision of step `index`.
pub(super) fn build_update(
    group: &GroupName,
    change: &Change,
    index: usize,
    request: exchange::Request,
) -> ConfigUpdate {
    // The id alone identifies the step.
    let key = RequestKey {
        id: step_id(group, change, index),
        body: String::new(),
    };
    ConfigUpdate {
        reason: change.reason.clone(),
        ..ConfigUpdate::new(group.clone(), request, key)
    }
}

impl Api {
    pub(in crate::api) async fn write_config_step(
        &self,
        group: &GroupName,
        change: &Change,
        step: v1::ConfigStepRequest,
    ) -> Result<(), Fault> {
        let mut request = parse_step(&step)?;
        let base = self
            .copy_configs(group)
            .newest()
            .map_or(0, |revision| revision.number);
        let later = self
            .consensus
            .with_state(|state| list_later_revisions(state, group, change));
        let removed = list_removed_plugins(change);

        // A comparison takes seconds on a large gateway, and the update makes its own.
        if step.only_planned || !later.is_empty() || !removed.is_empty() {
            let no_listing = None;
            let compared = self
                .compare_with_kong(group.clone(), request.clone(), no_listing)
                .await?;
            let mut due: Vec<_> = compared
                .answer
                .comparison
                .changes
                .iter()
                .map(change_view)
                .collect();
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

/// The revisions that other commands have made since the change began, and that are in effect.
fn list_later_revisions(state: &ClusterState, group: &GroupName, change: &Change) -> BTreeSet<u32> {
    let Some(group) = state.groups.get(group) else {
        return BTreeSet::new();
    };
    effects::list(state, group, &group.changes)
        .into_iter()
        .filter(|effect| effect.change.number > change.number && effect.undone_by.is_none())
        .filter_map(|effect| match effect.part {
            Part::Configs(revision) => Some(revision.number),
            Part::Release(_) => None,
        })
        .collect()
}

fn list_removed_plugins(change: &Change) -> Vec<String> {
    let removals = change
        .steps
        .iter()
        .filter(|step| step.kind == ChangeStepKind::Remove);
    removals.flat_map(|step| &step.plugins).cloned().collect()
}

fn outdated(subject: &str) -> Fault {
    let message = format!("{subject} changed since the plan was made");
    Fault::new(Code::CONFIG_PLAN_OUTDATED, message).hint("compare again: kctl diff -f FILE")
}

/// This error goes into the log. Kong's own message may quote a value, so it is left out. A
/// rehearsal has masked the values in its finding.
pub(super) fn ensure_no_problem(
    comparison: &v1::ConfigComparison,
    entries: &[Entry],
) -> Result<(), Fault> {
    let Some(problem) = comparison.problems.first() else {
        return Ok(());
    };
    let code = Code::parse(&problem.code);
    if code == Code::REHEARSAL_FAILED {
        return Err(Fault::new(code, &problem.message)
            .hint("to see all findings: kctl diff -f FILE --rehearse"));
    }
    let entry = problem.index.and_then(|index| entries.get(index as usize));
    let subject = entry.map_or("a configuration".to_owned(), |entry| {
        entry.scope.subject(&entry.name)
    });
    Err(Fault::new(code, format!("{subject} cannot be written"))
        .hint("to see why, repeat the command with --dry-run"))
}
