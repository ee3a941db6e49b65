//! Decides whether the undo of a change is a *rescue*.
//!
//! A rescue skips waits, and no later undo returns to what it took back. So the undo of an
//! unrelated change must not become one just because it runs during an incident.

use std::collections::BTreeSet;

use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_rollout::traffic::node_traffic::NodeTraffic;
use kctl_rollout::traffic::{self, ongoing};
use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_state::state::configs::ConfigRevision;
use kctl_views::ViewSources;

/// Whether clients are harmed in a way that may come from the effect.
pub fn is_harm_seen(sources: ViewSources<'_>, group: &GroupName, effect: &PartEffect<'_>) -> bool {
    let ViewSources {
        state, fleet, now, ..
    } = sources;
    if let ChangePart::Configs(revision) = effect.part
        && (revision.harm().is_some() || is_denying(sources, group, effect.plugin, revision))
    {
        return true;
    }

    let on_routes = traffic::later::routes::find_caused_by(state, fleet, group, now);
    if on_routes
        .iter()
        .any(|harm| harm.part.is(effect.part) && harm.denying_revision().is_none())
    {
        return true;
    }

    let nodes = list_reached_nodes(sources, group, effect.part);
    let errors: Vec<_> = nodes
        .iter()
        .flat_map(|node| ongoing::list(state, fleet, node, now))
        .collect();
    if errors.iter().any(|series| may_cause(effect, series)) {
        return true;
    }
    match errors.first() {
        // These errors have another cause, which may explain all other harm.
        Some(series) => is_suspected(sources, series.node, group, effect.change.number),
        None => PluginName::parse(effect.plugin).is_ok_and(|plugin| {
            nodes
                .iter()
                .any(|node| traffic::is_harmed(state, fleet, node, &plugin, now))
        }),
    }
}

/// The plugins among `effects` that may have harmed clients. If some throw, it is only those.
pub(super) fn list_suspects(
    sources: ViewSources<'_>,
    group: &GroupName,
    effects: &[PartEffect<'_>],
) -> BTreeSet<String> {
    let throws = |effect: &&PartEffect<'_>| {
        list_reached_nodes(sources, group, effect.part)
            .iter()
            .flat_map(|node| ongoing::list(sources.state, sources.fleet, node, sources.now))
            .any(|series| may_cause(effect, &series))
    };
    let mut suspects: Vec<_> = effects.iter().filter(throws).collect();
    if suspects.is_empty() {
        suspects.extend(
            effects
                .iter()
                .filter(|effect| is_harm_seen(sources, group, effect)),
        );
    }
    suspects
        .iter()
        .map(|effect| effect.plugin.to_owned())
        .collect()
}

fn may_cause(effect: &PartEffect<'_>, series: &ongoing::ErrorSeries<'_>) -> bool {
    let came_first =
        matches!(effect.part, ChangePart::Configs(revision) if series.precedes(revision));
    series.error.plugin == effect.plugin && !came_first
}

fn list_reached_nodes<'a>(
    sources: ViewSources<'a>,
    group: &'a GroupName,
    part: ChangePart<'_>,
) -> BTreeSet<&'a NodeId> {
    let ViewSources { state, fleet, .. } = sources;
    let mut nodes: BTreeSet<_> = state.nodes_of(group).map(|(node, _)| node).collect();
    if matches!(part, ChangePart::Configs(_)) {
        // Configurations also reach data planes in other groups.
        let serving = NodeTraffic::of_serving_nodes(state, fleet, group);
        nodes.extend(serving.iter().map(|traffic| traffic.node));
    }
    nodes.retain(|node| state.is_staying(node));
    nodes
}

/// Whether the status suggests the undo of `change` for a problem of the node.
fn is_suspected(sources: ViewSources<'_>, node: &NodeId, group: &GroupName, change: u32) -> bool {
    let view = sources.node(node);
    let for_errors = view.errors.iter().filter_map(|error| error.undo.as_ref());
    let for_other_harm = view
        .conditions
        .iter()
        .filter_map(|condition| condition.facts.as_ref()?.undo.as_ref());
    for_errors
        .chain(for_other_harm)
        .any(|undo| undo.group == group.as_str() && undo.id == change)
}

fn is_denying(
    sources: ViewSources<'_>,
    group: &GroupName,
    plugin: &str,
    revision: &ConfigRevision,
) -> bool {
    sources.denials(group).iter().any(|denials| {
        denials.revision == revision.number && denials.plugins.iter().any(|name| name == plugin)
    })
}
