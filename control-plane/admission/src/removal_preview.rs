//! Chooses the nodes that are asked which configurations refer to a plugin, and builds the preview
//! of its removal from their answers.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::{agent as pb, v1};
use kctl_state::state::ClusterState;
use kctl_state::state::operation::Operation;
use kctl_views::ViewSources;

use crate::hybrid::ConfigOwner;

/// Most nodes that are asked, one after the other, until one answers.
const MAX_NODES_ASKED: usize = 2;
/// Most nodes that are asked at once if each has its own configuration.
const MAX_DBLESS_NODES_ASKED: usize = 50;
/// Most entities in a preview.
const MAX_LISTED_ENTITIES: usize = 1_000;

/// The nodes that a preview asks.
#[derive(Debug)]
pub enum NodesToAsk {
    /// Each node has its own declarative configuration, so each of these must answer.
    All(Vec<NodeId>),
    /// The nodes share a database, so the first answer is enough.
    Any(Vec<NodeId>),
}

pub fn choose_nodes(sources: ViewSources<'_>, operation: &Operation) -> Result<NodesToAsk, Fault> {
    let Operation { group, plugin, .. } = operation;
    // In Kong's hybrid mode, the configurations may be on a control plane outside this group.
    if ConfigOwner::of(&sources, group) != ConfigOwner::Group {
        let message = "kctl does not check the control plane of these data planes";
        return Err(Fault::new(Code::NO_ADMIN_API, message));
    }

    let is_using_plugin = |node: &NodeId| {
        let status = sources.fleet.status(node);
        status.is_some_and(|status| status.kong.in_use.contains(plugin.as_str()))
    };
    let mut nodes: Vec<NodeId> = sources
        .state
        .nodes_of(group)
        .map(|(node, _)| node)
        .filter(|node| sources.fleet.can_use_admin_api(node, sources.now))
        .cloned()
        .collect();
    // Only the first nodes are asked, so begin with those that are known to have references.
    nodes.sort_by_key(|node| !is_using_plugin(node));

    // `datastore` identifies a node's database, and is empty without one.
    let is_dbless = sources
        .state
        .nodes_of(group)
        .all(|(_, node)| node.facts.datastore.is_empty());
    // If no node can be asked, the preview must say "unknown" and not "no references". An empty
    // `Any` gives the error for that.
    if is_dbless && !nodes.is_empty() {
        nodes.truncate(MAX_DBLESS_NODES_ASKED);
        Ok(NodesToAsk::All(nodes))
    } else {
        nodes.truncate(MAX_NODES_ASKED);
        Ok(NodesToAsk::Any(nodes))
    }
}

/// The preview without configurations.
pub fn describe_files(state: &ClusterState, operation: &Operation) -> v1::RemovePreview {
    let files = match operation.method {
        // kctl did not put these files on the nodes, and does not delete them.
        Method::Path { .. } => 0,
        Method::Store | Method::Luarocks { .. } => state
            .releases
            .get(&operation.release)
            .map_or(0, |release| release.files.len() + release.extras.len()),
    };

    v1::RemovePreview {
        plugin: operation.plugin.to_string(),
        version: operation.version.clone(),
        group: operation.group.to_string(),
        files: u32::try_from(files).unwrap_or(u32::MAX),
        nodes: u32::try_from(operation.nodes().len()).unwrap_or(u32::MAX),
        waves: operation.policy.waves.clone(),
        ..v1::RemovePreview::default()
    }
}

/// Adds the configurations that the agents found to the preview. It counts all of them, but
/// lists at most [`MAX_LISTED_ENTITIES`].
pub fn add_answers(
    state: &ClusterState,
    preview: &mut v1::RemovePreview,
    operation: &Operation,
    answers: Vec<(NodeId, pb::References)>,
) {
    let names: Vec<&str> = answers.iter().map(|(node, _)| node.as_str()).collect();
    preview.asked = names.join(", ");
    let kctl_writes_files = state.has_configs_in_files(&operation.group);

    for (node, references) in answers {
        preview.references += references.total;
        preview.orderings.extend(references.orderings);
        let free_rows = MAX_LISTED_ENTITIES - preview.entities.len();
        // An agent counts all references, but sends only the first ones.
        for reference in references.first.into_iter().take(free_rows) {
            let view = entity_view(&node, &references.declared_in, kctl_writes_files, reference);
            preview.entities.push(view);
        }
    }
    preview.orderings.sort();
    preview.orderings.dedup();
    preview.orderings.truncate(MAX_LISTED_ENTITIES);
}

/// Describes one configuration. `declared_in` is its declarative file, and empty with a database.
fn entity_view(
    node: &NodeId,
    declared_in: &str,
    kctl_writes_files: bool,
    reference: pb::Reference,
) -> v1::EntityView {
    // kctl marks its own entries in a declarative file with a tag.
    let managed = kctl_writes_files && reference.tagged && !declared_in.is_empty();
    let entity = reference.entity.unwrap_or_default();
    // A row in a shared database belongs to no single node.
    let node = if declared_in.is_empty() {
        String::new()
    } else {
        node.to_string()
    };
    v1::EntityView {
        id: entity.id,
        scope: entity.scope,
        target: entity.target,
        attached_to: reference.attached_to,
        workspace: entity.workspace,
        node,
        declared_in: declared_in.to_owned(),
        managed,
        from_ingress: reference.from_ingress,
        delete_command: reference.delete_command,
    }
}
