//! Builds the question that has an agent compare a request with Kong, and chooses the nodes to ask.

use kctl_kong_config::exchange::{self, Assumptions, Question, Revert};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::level::FeatureLevel;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_rollout::rehearsal::sort_for_configs;
use kctl_views::ViewSources;

use super::{ensure_loaded_everywhere, ensure_not_data_planes, is_read_only};

/// Checks the request against the group, and builds the question. The caller adds the
/// configurations that kctl has stored. `assumptions` are schemas and routes that Kong will have
/// only by the time of the change.
pub fn build(
    sources: ViewSources<'_>,
    group: &GroupName,
    request: exchange::ConfigRequest,
    assumptions: Assumptions,
    can_read_secrets: bool,
) -> Result<Question, Fault> {
    ensure_not_data_planes(sources, group)?;
    // Kong must have loaded the requested plugins, except those whose schema is only assumed.
    let mut plugins = request.list_configured_plugins();
    plugins.retain(|plugin| !assumptions.schemas.contains_key(plugin));
    ensure_loaded_everywhere(sources, group, &plugins)?;

    // A viewer could send a guess of a secret, and learn from "unchanged" that it is right. So it
    // gets a `blind` comparison, whose answer does not depend on secret values.
    let could_guess = request.list_named().next().is_some() || !assumptions.is_empty();
    Ok(Question {
        request,
        assumptions,
        secrets: sources.state.groups[group].configs.secrets.clone(),
        only_shown: is_read_only(sources, group),
        in_files: sources.state.has_configs_in_files(group),
        blind: could_guess && !can_read_secrets,
        ..Question::default()
    })
}

/// Lists the nodes that can answer the question. Fails if only outdated agents could.
pub fn list_nodes_to_ask(
    sources: ViewSources<'_>,
    group: &GroupName,
    question: &Question,
) -> Result<Vec<NodeId>, Fault> {
    let ViewSources { state, fleet, .. } = sources;
    let mut nodes: Vec<NodeId> = state
        .staying_nodes_of(group)
        .map(|(node, _)| node.clone())
        .collect();
    nodes.retain(|node| fleet.can_write_configs(node, sources.now));
    if question.rehearsal.is_some() {
        // The nodes that suit a rehearsal best come first.
        sort_for_configs(state, fleet, group, &mut nodes);
    }

    let Some((level, purpose)) = find_required_level(question) else {
        return Ok(nodes);
    };
    let Some(example_node) = nodes.first().cloned() else {
        // The caller reports that no node can be reached.
        return Ok(nodes);
    };
    nodes.retain(|node| fleet.level(node) >= Some(level));
    if nodes.is_empty() {
        let message = format!(
            "{purpose} needs feature level {level}, but the agent of {example_node} is older"
        );
        return Err(Fault::new(Code::FEATURE_LEVEL, message)
            .hint(format!("upgrade an agent of group {group}")));
    }
    Ok(nodes)
}

/// The feature level that an agent needs for the question, and for which part of it. An older agent
/// would ignore that part.
fn find_required_level(question: &Question) -> Option<(FeatureLevel, &'static str)> {
    if !question.request.patches.is_empty() || question.request.revert.is_some() {
        Some((FeatureLevel::SEVEN, "changing single fields"))
    } else if !question.assumptions.is_empty() {
        Some((
            FeatureLevel::FIVE,
            "comparing with coming releases and routes",
        ))
    } else if question.blind {
        Some((FeatureLevel::THREE, "comparing with the role viewer"))
    } else {
        None
    }
}

/// Adapts the request to a group with an agent below feature level 7, which writes only whole
/// configurations. Two kinds of request name single fields:
///
/// - A revert takes the edits of a revision back. This function moves it out of the request, and
///   the caller expands it to whole configurations.
/// - This function rejects a patch that sets fields. It accepts a patch that only restores kctl's
///   stored configuration, because a newer agent plans that as a whole configuration.
pub fn take_unsupported_revert(
    sources: ViewSources<'_>,
    group: &GroupName,
    request: &mut exchange::ConfigRequest,
) -> Result<Option<Revert>, Fault> {
    let is_older = |node| {
        sources
            .fleet
            .level(node)
            .is_some_and(|level| level < FeatureLevel::SEVEN)
    };
    let mut nodes = sources.state.staying_nodes_of(group);
    let Some((node, _)) = nodes.find(|(id, node)| node.facts.has_admin_api && is_older(id)) else {
        return Ok(None);
    };
    let sets_fields = !request.patches.is_empty() && !request.only_restores();
    if sets_fields && request.revert.is_none() {
        let message = format!("a patch needs feature level 7, but the agent of {node} is older");
        return Err(Fault::new(Code::FEATURE_LEVEL, message).hint("send the whole configuration"));
    }
    Ok(request.revert.take())
}
