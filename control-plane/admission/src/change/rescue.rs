//! Decides whether the undo of a change is a rescue: an undo of something that is harming clients.
//!
//! A rescue skips waits, and no later undo returns to what it took back. So the undo of an
//! unrelated change must not become one just because it runs during an incident.

use std::collections::BTreeSet;

use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_rollout::traffic::node_traffic::NodeTraffic;
use kctl_rollout::traffic::{self, ongoing};
use kctl_state::state::changes::effects::{ChangePart, PartEffect};
use kctl_views::ViewSources;

/// Whether clients are harmed in a way that may come from `effect`, which is what one operation or
/// one revision of configurations did to one plugin.
fn is_harm_seen(sources: ViewSources<'_>, group: &GroupName, effect: &PartEffect<'_>) -> bool {
    let ViewSources {
        state, fleet, now, ..
    } = sources;
    if let ChangePart::Configs(revision) = effect.part
        && revision.harm().is_some()
    {
        return true;
    }

    let route_harms = traffic::later::routes::find_caused_by(state, fleet, group, now);
    if route_harms.iter().any(|harm| harm.part.is(effect.part)) {
        return true;
    }

    if may_cause_errors(sources, group, effect) {
        return true;
    }

    let nodes = list_reached_nodes(sources, group, effect.part);
    for node in &nodes {
        // The check above has found no uncaught errors of this effect. Other errors may explain all
        // harm, so the effect then counts only if `kctl status` suggests undoing its change.
        let has_other_errors = !ongoing::list(state, fleet, node, now).is_empty();
        if has_other_errors {
            return is_blamed(sources, node, group, effect.change.number);
        }
    }
    PluginName::parse(effect.plugin).is_ok_and(|plugin| {
        nodes
            .iter()
            .any(|node| traffic::is_harmed(state, fleet, node, &plugin, now))
    })
}

/// The plugins of `effects` that may have harmed clients. Uncaught errors name their plugin, so
/// other harm counts only if none of these plugins has such errors.
pub(super) fn list_suspects(
    sources: ViewSources<'_>,
    group: &GroupName,
    effects: &[PartEffect<'_>],
) -> BTreeSet<String> {
    let mut suspects = effects.to_vec();
    suspects.retain(|effect| may_cause_errors(sources, group, effect));
    if suspects.is_empty() {
        suspects = effects.to_vec();
        suspects.retain(|effect| is_harm_seen(sources, group, effect));
    }
    suspects
        .iter()
        .map(|effect| effect.plugin.to_owned())
        .collect()
}

/// Whether the effect's plugin has ongoing uncaught errors that the effect may have caused.
fn may_cause_errors(sources: ViewSources<'_>, group: &GroupName, effect: &PartEffect<'_>) -> bool {
    list_reached_nodes(sources, group, effect.part)
        .iter()
        .flat_map(|node| ongoing::list(sources.state, sources.fleet, node, sources.now))
        .filter(|errors| errors.error.plugin == effect.plugin)
        .any(|errors| match effect.part {
            ChangePart::Configs(revision) => !errors.precedes(revision),
            ChangePart::Release(_) => true,
        })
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
    // Leave out nodes that are being decommissioned, or are ephemeral and silent.
    nodes.retain(|node| state.is_staying(node));
    nodes
}

/// Whether the status suggests the undo of `change` for a problem of the node.
fn is_blamed(sources: ViewSources<'_>, node: &NodeId, group: &GroupName, change: u32) -> bool {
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
