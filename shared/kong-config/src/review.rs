//! Decides whether the plan that a user approved covers every change of a plugin configuration that
//! is due now. Kong may have changed in between, and the same `apply` may have installed releases.
//!
//! Fewer changes are fine: decK deletes a route's configurations with it, and an interrupted
//! `apply` has made some already.

use std::collections::BTreeMap;

use kctl_protocol::proto::v1::{ConfigChange, ConfigFieldChange, UnplannedField};

use crate::compare::Action;

/// Whether each `due` change was `reviewed`, or follows from an install. `unplanned` are the fields
/// that installs have changed in a schema since the review.
pub fn covers(
    reviewed: &[ConfigChange],
    unplanned: &[UnplannedField],
    due: &[ConfigChange],
) -> bool {
    // Nodes with different declarative files can need different changes of one configuration.
    let mut shown_fields = BTreeMap::<_, Vec<_>>::new();
    for change in reviewed {
        let fields = shown_fields.entry(identify(change)).or_default();
        fields.extend(&change.fields);
    }
    let mut planned = due
        .iter()
        .filter(|change| !is_plugin_unplanned(unplanned, &change.plugin));
    planned.all(|change| {
        let shown = shown_fields.get(&identify(change));
        // Of a creation or deletion, only the plugin and scope must have been shown.
        if change.action != Action::Update {
            return shown.is_some();
        }
        change.fields.iter().all(|field| {
            shown.is_some_and(|fields| fields.contains(&field))
                || follows_from_release(unplanned, &change.plugin, field)
        })
    })
}

/// Whether the plugin's schema was unknown before its install, so that no plan could show anything.
fn is_plugin_unplanned(unplanned: &[UnplannedField], plugin: &str) -> bool {
    unplanned
        .iter()
        // An empty path stands for the whole schema.
        .any(|field| field.plugin == plugin && field.path.is_empty())
}

/// The key that matches a change with a reviewed one. The configuration's id is no use here: it is
/// derived from the id of its route, which may not have existed at the review.
fn identify(change: &ConfigChange) -> [&str; 3] {
    [&change.action, &change.plugin, &change.scope]
}

/// Whether an install has changed this field in the schema. If a release adds a field again that an
/// earlier one had, Kong shows its old value. The user's decK files then reset that value, which no
/// plan could show.
fn follows_from_release(
    unplanned: &[UnplannedField],
    plugin: &str,
    field: &ConfigFieldChange,
) -> bool {
    unplanned
        .iter()
        .filter(|changed| changed.plugin == plugin)
        .any(|changed| overlap(&field.path, &changed.path))
}

/// Whether one of two fields is a part of the other, or the same.
pub(crate) fn overlap(a: &str, b: &str) -> bool {
    is_within(a, b) || is_within(b, a)
}

/// Whether `path` is the field `outer`, or a part of it.
pub fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}
