//! Decides whether a person has reviewed every change that is due now.
//!
//! Fewer changes are fine: decK deletes a route's configurations with it, and an interrupted
//! `apply` has made some already.

use std::collections::BTreeMap;

use kctl_kong_config::compare::Action;
use kctl_shared::proto::v1::{ConfigChange, ConfigFieldChange};

use crate::commands::config::plugin_diff::Install;

/// `installed` are the releases that Kong has got since the review.
pub fn covers<'a>(
    reviewed: &[ConfigChange],
    installed: &[Install],
    due: impl IntoIterator<Item = &'a ConfigChange>,
) -> bool {
    let reviewed: BTreeMap<_, _> = reviewed
        .iter()
        .map(|change| (identify(change), &change.fields))
        .collect();
    due.into_iter().all(|change| {
        let shown = reviewed.get(&identify(change));
        if change.action != Action::Update {
            return shown.is_some();
        }
        change.fields.iter().all(|field| {
            shown.is_some_and(|fields| fields.contains(field))
                || follows_from_release(installed, &change.plugin, field)
        })
    })
}

/// The key that matches a change with a reviewed one. The configuration's id is no use here: it is
/// derived from the id of its route, which may not have existed at the review.
fn identify(change: &ConfigChange) -> [&str; 3] {
    [&change.action, &change.plugin, &change.scope]
}

/// Whether an install has changed this field in the schema. If a release adds a field again that an
/// earlier one had, Kong shows its old value. The files reset that, which no review could foresee.
fn follows_from_release(installed: &[Install], plugin: &str, field: &ConfigFieldChange) -> bool {
    installed
        .iter()
        .filter(|install| install.plugin == plugin)
        .flat_map(|install| &install.fields)
        .any(|changed| {
            is_within(&field.path, &changed.path) || is_within(&changed.path, &field.path)
        })
}

fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}
