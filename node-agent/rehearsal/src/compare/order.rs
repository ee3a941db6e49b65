//! Notes the routes on which a new priority makes the plugin swap places with other plugins.

use std::collections::BTreeSet;

use kctl_protocol::rehearsal::DifferenceKind;

use super::findings::{Change, Findings};
use super::upgrade::Upgrade;
use crate::plan::PlannedRoute;
use crate::run::Run;

pub(super) fn compare(upgrade: &Upgrade<'_>, findings: &mut Findings) {
    let in_both = &list_plugins(upgrade.former) & &list_plugins(upgrade.new);
    if !in_both.contains(upgrade.plugin) {
        // The plugin comes or goes, or a worker hung before it could list its plugins.
        return;
    }
    let formerly_ahead = &list_plugins_ahead(upgrade.former, upgrade.plugin) & &in_both;
    let now_ahead = &list_plugins_ahead(upgrade.new, upgrade.plugin) & &in_both;
    let swaps = [
        ("before", &formerly_ahead - &now_ahead),
        ("after", &now_ahead - &formerly_ahead),
    ];

    for route in list_sampled_routes(upgrade) {
        for (preposition, plugins) in &swaps {
            let names = Vec::from_iter(plugins & &route.plugins).join(", ");
            if !names.is_empty() {
                let text = format!("{} now runs {preposition} {names}", upgrade.plugin);
                let change = Change::note(DifferenceKind::Order, text, None);
                findings.add(format!("route {}", route.label), change);
            }
        }
    }
}

fn list_plugins(run: &Run) -> BTreeSet<String> {
    run.plugins
        .iter()
        .map(|loaded| loaded.name.clone())
        .collect()
}

/// The plugins that Kong calls before `plugin`.
fn list_plugins_ahead(run: &Run, plugin: &str) -> BTreeSet<String> {
    let names = run.plugins.iter().map(|loaded| loaded.name.clone());
    names.take_while(|name| name != plugin).collect()
}

fn list_sampled_routes<'a>(upgrade: &Upgrade<'a>) -> Vec<&'a PlannedRoute> {
    let ids: BTreeSet<&String> = upgrade
        .requests()
        .filter_map(|(_, request)| request.sample())
        .map(|sample| &sample.route_id)
        .collect();
    ids.into_iter()
        .filter_map(|id| upgrade.plan.routes.get(id))
        .collect()
}
