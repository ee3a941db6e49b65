//! Shows configurations, their differences and their revisions as messages of the API.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::{Action, Change, Comparison};
use kctl_kong_config::exchange::{ListedConfig, State};
use kctl_kong_config::problem::EntryProblem;
use kctl_shared::configs::{ConfigState, DroppedValues};
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;

use crate::plugin_config;
use crate::rollout::traffic::summary::OLDER_MEMBER;
use crate::state::configs::ConfigRevision;
use crate::views::{ViewSources, error};

/// `changed`: ids of the configurations that Kong does not have as the newest revision changes them.
pub(super) fn view(
    listed: ListedConfig,
    suspended: &BTreeSet<String>,
    changed: &BTreeSet<String>,
) -> v1::ConfigView {
    let ListedConfig {
        entry,
        state,
        effective,
    } = listed;
    let managed = state != State::Foreign;
    let waits = entry.id.as_ref().is_some_and(|id| changed.contains(id));
    let shown = match state {
        State::Foreign => ConfigState::Foreign,
        _ if suspended.contains(&entry.name) => ConfigState::Suspended,
        State::InSync => ConfigState::InSync,
        State::Drift | State::Missing if waits => ConfigState::Waiting,
        State::Drift => ConfigState::Drift,
        State::Missing => ConfigState::Missing,
        State::Invalid => ConfigState::Invalid,
    };
    v1::ConfigView {
        config: Some(plugin_config::message(&entry)),
        managed,
        state: shown.into(),
        effective,
    }
}

pub(super) fn change(c: &Change) -> v1::ConfigChange {
    let fields = c.fields.iter().map(|field| {
        let masked = field.masked();
        v1::ConfigFieldChange {
            path: masked.path,
            old: masked.old.to_string(),
            new: masked.new.to_string(),
        }
    });
    v1::ConfigChange {
        action: c.action.into(),
        id: c.id.clone(),
        plugin: c.plugin.clone(),
        scope: c.names.describe(),
        instance_name: c.instance_name.clone().unwrap_or_default(),
        fields: fields.collect(),
    }
}

pub(super) fn problem(p: &EntryProblem) -> v1::ConfigProblem {
    v1::ConfigProblem {
        code: p.code.to_string(),
        message: p.message.clone(),
        index: u32::try_from(p.entry).ok(),
        other: p.other.and_then(|other| u32::try_from(other).ok()),
        path: p.field.clone(),
    }
}

pub(super) fn revision(r: &ConfigRevision) -> v1::ConfigRevisionView {
    let refused = r
        .applied
        .iter()
        .flatten()
        .map(|(id, why)| v1::ConfigProblem {
            code: why.code.to_string(),
            message: format!("{id}: {}", why.message),
            index: None,
            other: None,
            path: String::new(),
        });
    let outcome = r.outcome().cloned().unwrap_or_default();
    v1::ConfigRevisionView {
        number: r.number,
        count: r.count,
        summary: r.summary.clone(),
        reason: r.reason.clone(),
        created_at: Some(r.at.to_proto()),
        applied: r.applied.is_some(),
        refused: refused.collect(),
        waiting: None,
        watching: false,
        checked: if r.watch.is_some() {
            outcome.checked
        } else {
            OLDER_MEMBER.into()
        },
        worse: outcome.is_worse,
        harm: outcome.harm.as_ref().map(error),
        undo_error: outcome.undo_failure.as_ref().map(error),
        undo_to: r.undo_to,
    }
}

/// "2 created, 1 deleted"; never a value.
pub(super) fn summary(comparison: &Comparison) -> String {
    let count = |action| {
        comparison
            .changes
            .iter()
            .filter(|c| c.action == action)
            .count()
    };
    let parts = [
        (Action::Create, "created"),
        (Action::Update, "updated"),
        (Action::Delete, "deleted"),
    ];
    let parts = parts.map(|(action, word)| (count(action), word));
    let told: Vec<_> = parts
        .iter()
        .filter(|(n, _)| *n > 0)
        .map(|(n, word)| format!("{n} {word}"))
        .collect();
    if told.is_empty() {
        "no change in Kong".into()
    } else {
        told.join(", ")
    }
}

/// What the last changes of releases have dropped. Nodes share their configurations, so the fullest report stands for all.
pub(super) fn dropped(s: ViewSources<'_>, group: &GroupName) -> Vec<v1::DroppedValuesView> {
    let statuses = s
        .state
        .nodes_of(group)
        .filter_map(|(node, _)| s.fleet.status(node));
    let mut reports: Vec<_> = statuses.flat_map(|status| &status.kong.dropped).collect();
    reports.sort_by_key(|report| report.count);
    let fullest: BTreeMap<_, _> = reports
        .into_iter()
        .map(|report| ((&report.plugin, &report.operation), report))
        .collect();
    let views = fullest.into_values().cloned().map(
        |DroppedValues {
             plugin,
             operation,
             version,
             first,
             count,
         }| {
            v1::DroppedValuesView {
                plugin,
                operation: operation.into(),
                version,
                first,
                count,
            }
        },
    );
    views.collect()
}
