//! Decides what the log keeps of a revision of plugin configurations, and what its undo covers.
//!
//! An edit is the change of one configuration. Values may be secret, so the Raft log gets only the
//! edit's scope (its route, service or consumer) and the names of its fields.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::{Action, EntityChange};
use kctl_protocol::attention::join_names;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::GroupName;
use kctl_protocol::routes::RouteScope;
use kctl_state::state::changes::effects::ChangePart;
use kctl_state::state::configs::{
    ConfigRevision, EditSummary, PluginEdits, RevisionEdits, has_lost_configs,
};
use kctl_state::state::model::ClusterState;
use kctl_views::ViewSources;

/// The log names this many edits of each plugin, and counts the others.
pub const NAMED_EDITS: usize = 10;
/// The log lists the fields of an edit only up to this many.
const LISTED_FIELDS: usize = 16;

/// The record of `changes`. `values` names the encrypted file with their values. The caller fills
/// in the fields that are left empty here.
pub fn record_edits(changes: &[EntityChange], values: Digest) -> RevisionEdits {
    RevisionEdits {
        by_plugin: name_edits(changes),
        values,
        variable_fields: BTreeMap::new(),
        // kctl adopts another tool's configuration by adding its tag.
        only_adopts: !changes.is_empty() && changes.iter().all(EntityChange::only_adds_tag),
        is_repair: false,
        kept: Vec::new(),
        completes: BTreeSet::new(),
        meets_drift: BTreeSet::new(),
        has_former_edits: false,
        lists_deleted: false,
    }
}

fn name_edits(changes: &[EntityChange]) -> BTreeMap<String, PluginEdits> {
    let mut by_plugin = BTreeMap::<_, PluginEdits>::new();
    for change in changes {
        let edits = by_plugin.entry(change.plugin.clone()).or_default();
        if edits.first.len() == NAMED_EDITS {
            edits.more += 1;
            continue;
        }
        let what = match change.action {
            Action::Create => "created".to_owned(),
            Action::Delete => "deleted".to_owned(),
            Action::Update if change.only_adds_tag() => "adopted".to_owned(),
            Action::Update => join_names(&Vec::from_iter(list_fields(change))),
        };
        edits.first.push(EditSummary {
            scope: change.names.describe(),
            routes: routes_of(change),
            what,
            fields: list_updated_fields(change),
        });
    }
    by_plugin
}

pub fn routes_of(change: &EntityChange) -> RouteScope {
    let names = &change.names;
    RouteScope {
        route: names.route.clone(),
        service: names.service.clone(),
        // The configuration applies to only some requests of these routes.
        is_partial: names.consumer.is_some()
            || names.consumer_group.is_some()
            || change.is_conditional,
    }
}

/// The fields that an edit updates. An empty set stands for the whole configuration: the edit
/// creates, deletes, enables or disables it, or has too many fields to list.
fn list_updated_fields(change: &EntityChange) -> BTreeSet<String> {
    let fields = list_fields(change);
    if !matches!(change.action, Action::Update)
        || fields.contains("enabled")
        || fields.len() > LISTED_FIELDS
    {
        return BTreeSet::new();
    }
    fields.into_iter().map(str::to_owned).collect()
}

/// Lists only the outermost fields. Deeper parts of a path can be keys of a map, which are values.
fn list_fields(change: &EntityChange) -> BTreeSet<&str> {
    change
        .fields
        .iter()
        .map(|field| field.path.trim_prefix("config."))
        .filter_map(|path| path.split('.').next())
        .collect()
}

/// The plugins that `revision` has edited, except those whose configurations a removal has deleted.
pub fn list_revertible_plugins(
    state: &ClusterState,
    name: &GroupName,
    revision: &ConfigRevision,
) -> BTreeSet<String> {
    let Some(group) = state.groups.get(name) else {
        return BTreeSet::new();
    };
    let plugins = group.configs.list_edited_plugins(revision).into_iter();
    plugins
        .filter(|plugin| !has_lost_configs(state, group, plugin, revision.at))
        .map(str::to_owned)
        .collect()
}

/// The revisions after `number` whose edits of `plugins` are in effect.
pub fn list_lasting_revisions(
    sources: ViewSources<'_>,
    name: &GroupName,
    number: u32,
    plugins: &BTreeSet<String>,
) -> BTreeSet<u32> {
    let Some(group) = sources.state.groups.get(name) else {
        return BTreeSet::new();
    };
    sources
        .undo_planner(name, group, &group.changes)
        .list_later_revisions(number)
        .filter_map(|later| match later.part {
            ChangePart::Configs(revision) if plugins.contains(later.plugin) => {
                Some(revision.number)
            }
            _ => None,
        })
        .collect()
}
