//! Converts plugin configurations, their differences and their revisions to messages of the API.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::{Action, ConfigComparison, EntityChange, FieldChange};
use kctl_kong_config::exchange::{ListedConfig, SyncState};
use kctl_kong_config::message::to_message;
use kctl_kong_config::problem::EntryProblem;
use kctl_protocol::configs::ConfigState;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Failure;
use kctl_rollout::configs::{applier_report, explain_wait};
use kctl_state::state::CONTROL_PLANE;
use kctl_state::state::changes::progress;
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::model::Group;
use kctl_state::state::rejections::unknown_group;

use crate::{ViewSources, error};

/// Describes one configuration. kctl may not manage it, or it may have been changed in Kong without
/// kctl.
///
/// `suspended` names the plugins whose configurations kctl leaves alone, for example during their
/// removal. `pending_ids` are the configurations that the newest revision has yet to change in
/// Kong.
pub fn config_view(
    listed: ListedConfig,
    suspended: &BTreeSet<String>,
    pending_ids: &BTreeSet<String>,
) -> v1::ConfigView {
    let ListedConfig {
        entry,
        state,
        effective,
        unknown_fields,
    } = listed;
    let managed = state != SyncState::Foreign;
    let is_pending = entry.id.as_ref().is_some_and(|id| pending_ids.contains(id));
    let view_state = match state {
        SyncState::Foreign => ConfigState::Foreign,
        _ if suspended.contains(&entry.name) => ConfigState::Suspended,
        SyncState::InSync => ConfigState::InSync,
        SyncState::Drift | SyncState::Missing if is_pending => ConfigState::Waiting,
        SyncState::Drift => ConfigState::Drift,
        SyncState::Missing => ConfigState::Missing,
        SyncState::Invalid => ConfigState::Invalid,
    };
    v1::ConfigView {
        config: Some(to_message(&entry)),
        managed,
        state: view_state.into(),
        effective,
        unknown_fields,
    }
}

pub fn change_view(change: &EntityChange) -> v1::ConfigChange {
    v1::ConfigChange {
        action: change.action.into(),
        id: change.id.clone(),
        plugin: change.plugin.clone(),
        scope: change.names.describe(),
        instance_name: change.instance_name.clone().unwrap_or_default(),
        fields: change.fields.iter().map(field_view).collect(),
        overwrites: change.overwrites.clone(),
    }
}

pub fn field_view(field: &FieldChange) -> v1::ConfigFieldChange {
    let masked = field.masked();
    v1::ConfigFieldChange {
        path: masked.path,
        old: masked.old.to_string(),
        new: masked.new.to_string(),
    }
}

pub fn problem_view(problem: &EntryProblem) -> v1::ConfigProblem {
    v1::ConfigProblem {
        code: problem.code.to_string(),
        message: problem.message.clone(),
        index: u32::try_from(problem.entry).ok(),
        other: problem.other.and_then(|other| u32::try_from(other).ok()),
        path: problem.field.clone(),
    }
}

fn revision_view(
    sources: ViewSources<'_>,
    (name, group): (&GroupName, &Group),
    revision: &ConfigRevision,
) -> v1::ConfigRevisionView {
    let ViewSources {
        state, fleet, now, ..
    } = sources;
    // Kong may have got the revision with a later one, whose `applied` has what Kong rejected.
    let written = progress::find_written(&group.configs, revision.number);
    let refused = written
        .iter()
        .flat_map(|written| written.applied.iter().flatten())
        .map(|(id, failure)| v1::ConfigProblem {
            code: failure.code.to_string(),
            message: format!("{id}: {}", failure.message),
            ..Default::default()
        });
    // The leader watches traffic after a revision. The outcome is empty until that watch ends.
    let outcome = revision.outcome().cloned().unwrap_or_default();
    let change = group.change_of_revision(revision.number);
    // An automatic rollback belongs to the change that it undoes, but not to that change's author.
    let is_automatic = change.is_some_and(|change| {
        change
            .steps
            .iter()
            .any(|step| step.rollback == Some(revision.number))
    });
    let author = match change {
        _ if is_automatic => CONTROL_PLANE,
        Some(change) => &change.author,
        None => "",
    };
    let is_going_back = change.is_some_and(|change| progress::is_going_back(state, group, change));
    let undo_failure = change
        .and_then(|change| progress::find_undo_failure(state, group, change))
        .map(Failure::from);
    v1::ConfigRevisionView {
        number: revision.number,
        count: revision.count,
        summary: revision.summary.clone(),
        reason: revision.reason.clone(),
        created_at: Some(sources.show_time(revision.at)),
        applied: written.is_some(),
        refused: refused.collect(),
        waiting: explain_wait(state, fleet, now, name, revision)
            .map(|waiting| sources.waiting_on(&waiting)),
        watching: revision.is_watched() || is_going_back,
        // `history_view` sets them.
        checked: outcome.checked,
        traffic_notes: outcome.traffic_notes.as_deref().map(Into::into),
        worse: outcome.is_worse,
        harm: outcome.harm.as_ref().map(error),
        undo_error: outcome.undo_failure.or(undo_failure).as_ref().map(error),
        undo_to: revision.undo_to,
        change: change.map_or(0, |change| change.number),
        author: author.to_owned(),
        what: revision.describe(),
        // The edits that an automatic rollback has left in place, because others had changed them.
        kept: revision
            .edits
            .iter()
            .flat_map(|edits| edits.kept.clone())
            .collect(),
    }
}

/// Counts the changes, as in "2 created, 1 deleted". It never shows a configuration's values.
pub fn summarize(comparison: &ConfigComparison) -> String {
    let mut parts = Vec::new();
    for (action, word) in [
        (Action::Create, "created"),
        (Action::Update, "updated"),
        (Action::Delete, "deleted"),
    ] {
        let count = comparison
            .changes
            .iter()
            .filter(|change| change.action == action)
            .count();
        if count > 0 {
            parts.push(format!("{count} {word}"));
        }
    }
    if parts.is_empty() {
        "no change in Kong".into()
    } else {
        parts.join(", ")
    }
}

/// Lists the configuration values that were lost because a plugin's new release has no field for
/// them. The nodes of a group share their configurations, so for each plugin and operation this
/// takes the report with the most values.
fn dropped_values(sources: ViewSources<'_>, group: &GroupName) -> Vec<v1::DroppedValuesView> {
    let statuses = sources.statuses_of(group);
    let mut reports: Vec<_> = statuses.flat_map(|status| &status.kong.dropped).collect();
    // In the map, a later report replaces an earlier one with the same key.
    reports.sort_by_key(|report| report.count);
    let fullest: BTreeMap<_, _> = reports
        .into_iter()
        .map(|report| ((&report.plugin, &report.operation), report))
        .collect();
    fullest
        .into_values()
        .cloned()
        .map(|report| v1::DroppedValuesView {
            plugin: report.plugin,
            operation: report.operation.into(),
            version: report.version,
            first: report.first,
            count: report.count,
        })
        .collect()
}

pub fn history_view(
    sources: ViewSources<'_>,
    group: &GroupName,
) -> Result<v1::ConfigHistoryResponse, Fault> {
    let ViewSources { state, fleet, .. } = sources;
    let record = state
        .groups
        .get(group)
        .ok_or_else(|| unknown_group(group))?;
    let configs = &record.configs;

    let revisions = configs
        .revisions
        .iter()
        .map(|revision| revision_view(sources, (group, record), revision))
        .collect();

    let mut history = v1::ConfigHistoryResponse {
        revisions,
        dropped: dropped_values(sources, group),
        ..v1::ConfigHistoryResponse::default()
    };

    // Drift is a change that was made in Kong without kctl. The applier, the node that writes the
    // configurations, reports it. Until the newest revision is applied, differences are expected.
    let is_applied = configs
        .newest()
        .is_some_and(|revision| revision.applied.is_some());
    if is_applied && let Some(report) = applier_report(state, fleet, configs) {
        // `drift` lists the first few differences, and `drifted` counts all.
        history.drift.clone_from(&report.first);
        // Configurations that Kong rejected differ too, but they are not drift.
        history.drifted = report.differing.saturating_sub(report.refused.len() as u32);
    }
    Ok(history)
}
