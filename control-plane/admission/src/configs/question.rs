//! Builds the question that has an agent compare a request with Kong, and chooses the nodes to ask.

use kctl_kong_config::exchange::{self, Assumptions, Question};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_rollout::rehearsal::sort_for_configs;
use kctl_views::ViewSources;

use super::{ensure_loaded_everywhere, ensure_not_data_planes, is_read_only};
use crate::formats::ensure_agents_upgraded;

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
    let blind = could_guess && !can_read_secrets;
    // A plan shows the values that an operator has sent, also in fields that come from variables.
    let configs = &sources.state.groups[group].configs;
    let secrets = if could_guess && can_read_secrets {
        configs.secrets.clone()
    } else {
        configs.list_secret_fields()
    };
    Ok(Question {
        request,
        assumptions,
        secrets,
        only_shown: is_read_only(sources, group),
        in_files: sources.state.has_configs_in_files(group),
        blind,
        ..Question::default()
    })
}

/// Lists the nodes that can answer the question. Fails if none can, and an agent of the group has
/// another format: it could misread the question.
pub fn list_nodes_to_ask(
    sources: ViewSources<'_>,
    group: &GroupName,
    question: &Question,
) -> Result<Vec<NodeId>, Fault> {
    let ViewSources { state, fleet, .. } = sources;
    let mut nodes: Vec<NodeId> = state
        .staying_nodes_of(group)
        .filter(|(_, record)| record.facts.other_format.is_none())
        .map(|(node, _)| node.clone())
        .collect();
    nodes.retain(|node| fleet.can_write_configs(node, sources.now));
    if nodes.is_empty() {
        ensure_agents_upgraded(state, group)?;
    }
    if question.rehearsal.is_some() {
        // The nodes that suit a rehearsal best come first.
        sort_for_configs(state, fleet, group, &mut nodes);
    }

    Ok(nodes)
}
