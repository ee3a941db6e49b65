//! Previews a removal. Asks an agent of the group which configurations refer to the plugin now.
//!
//! If the answer is late, the preview says that the configurations are unknown.
//!
//! The question travels over the agent's session, where [`ReferenceQueries`] awaits the answer.

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_admission::hybrid::ConfigOwner;
use kctl_inventory::AgentRequest;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::agent::control_message::Body as ToAgent;
use kctl_protocol::proto::{agent as pb, v1};
use kctl_protocol::time::Timestamp;
use kctl_state::state::operation::Operation;
use kctl_views::ViewSources;
use tokio::sync::oneshot;

use crate::api::Api;

/// An agent answers within four seconds, with an error if its Kong has not responded by then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Most nodes that are asked, one after the other, until one answers.
const MAX_NODES_ASKED: usize = 2;
/// Most nodes that are asked at once if each has its own configuration.
const MAX_DBLESS_NODES_ASKED: usize = 50;
/// Most entities in a preview.
const MAX_LISTED_ENTITIES: usize = 1_000;

/// Open questions to one agent.
#[derive(Debug, Default)]
pub(in crate::api) struct ReferenceQueries {
    last_id: u64,
    open: BTreeMap<u64, oneshot::Sender<pb::References>>,
}

impl ReferenceQueries {
    /// Builds the message for a request to the agent. All kinds of request share one queue, so all
    /// pass through here. Only `References` is remembered: the agent answers the others with gRPC
    /// calls of its own.
    pub(in crate::api) fn register(&mut self, request: AgentRequest) -> ToAgent {
        match request {
            AgentRequest::Collect { plugin, digest } => ToAgent::Collect(pb::Collect {
                plugin: plugin.to_string(),
                digest: digest.to_string(),
            }),
            AgentRequest::Configs { question } => {
                ToAgent::CompareConfigs(pb::CompareConfigs { question })
            }
            AgentRequest::References { plugin, answer } => {
                // Drop questions whose callers stopped waiting.
                self.open.retain(|_, answer| !answer.is_closed());
                self.last_id += 1;
                self.open.insert(self.last_id, answer);
                ToAgent::FindReferences(pb::FindReferences {
                    id: self.last_id,
                    plugin: plugin.to_string(),
                })
            }
        }
    }

    pub(in crate::api) fn deliver_answer(&mut self, references: pb::References) {
        if let Some(answer) = self.open.remove(&references.id) {
            let _caller_may_be_gone = answer.send(references);
        }
    }
}

/// The nodes that a preview asks.
enum NodesToAsk {
    /// Each node has its own declarative configuration, so each of these must answer.
    All(Vec<NodeId>),
    /// The nodes share a database, so the first answer is enough.
    Any(Vec<NodeId>),
}

fn choose_nodes(sources: ViewSources<'_>, operation: &Operation, now: Timestamp) -> NodesToAsk {
    let Operation { group, plugin, .. } = operation;
    let is_using_plugin = |node: &NodeId| {
        let status = sources.fleet.status(node);
        status.is_some_and(|status| status.kong.in_use.contains(plugin.as_str()))
    };
    let (nodes_using_plugin, other_nodes): (Vec<&NodeId>, Vec<&NodeId>) = sources
        .state
        .nodes_of(group)
        .map(|(node, _)| node)
        .filter(|node| sources.fleet.can_use_admin_api(node, now))
        .partition(|node| is_using_plugin(node));
    // Only the first nodes are asked, so begin with those that are known to have references.
    let nodes = [nodes_using_plugin, other_nodes].concat();

    // `datastore` identifies a node's database, and is empty without one.
    let is_dbless = sources
        .state
        .nodes_of(group)
        .all(|(_, node)| node.facts.datastore.is_empty());
    // If no node can be asked, the preview must say "unknown" and not "no references". An empty
    // `Any` gives the error for that.
    if is_dbless && !nodes.is_empty() {
        NodesToAsk::All(
            nodes
                .into_iter()
                .take(MAX_DBLESS_NODES_ASKED)
                .cloned()
                .collect(),
        )
    } else {
        NodesToAsk::Any(nodes.into_iter().take(MAX_NODES_ASKED).cloned().collect())
    }
}

impl Api {
    /// Describes what a removal would delete: files, and Kong's configurations of the plugin.
    pub(in crate::api) async fn preview_removal(&self, operation: &Operation) -> v1::RemovePreview {
        let files = match operation.method {
            // kctl did not put these files on the nodes, and does not delete them.
            Method::Path { .. } => 0,
            Method::Store | Method::Luarocks { .. } => self.consensus.with_state(|state| {
                state
                    .releases
                    .get(&operation.release)
                    .map_or(0, |release| release.files.len() + release.extras.len())
            }),
        };

        let mut preview = v1::RemovePreview {
            plugin: operation.plugin.to_string(),
            version: operation.version.clone(),
            group: operation.group.to_string(),
            files: u32::try_from(files).unwrap_or(u32::MAX),
            nodes: u32::try_from(operation.nodes().len()).unwrap_or(u32::MAX),
            waves: operation.policy.waves.clone(),
            ..v1::RemovePreview::default()
        };

        match self.find_references(operation).await {
            Ok(answers) => self.add_answers(&mut preview, operation, answers),
            Err(fault) => {
                preview.unknown = Some(v1::ErrorView {
                    code: fault.code.into(),
                    message: fault.message,
                })
            }
        }
        preview
    }

    /// Adds the configurations that the agents found to the preview. It counts all of them, but
    /// lists at most [`MAX_LISTED_ENTITIES`].
    fn add_answers(
        &self,
        preview: &mut v1::RemovePreview,
        operation: &Operation,
        answers: Vec<(NodeId, pb::References)>,
    ) {
        let names: Vec<&str> = answers.iter().map(|(node, _)| node.as_str()).collect();
        preview.asked = names.join(", ");
        let kctl_writes_files = self
            .consensus
            .with_state(|state| state.has_configs_in_files(&operation.group));

        for (node, references) in answers {
            preview.references += references.total;
            preview.orderings.extend(references.orderings);
            let free_rows = MAX_LISTED_ENTITIES - preview.entities.len();
            // An agent counts all references, but sends only the first ones.
            for reference in references.first.into_iter().take(free_rows) {
                let view =
                    entity_view(&node, &references.declared_in, kctl_writes_files, reference);
                preview.entities.push(view);
            }
        }
        preview.orderings.sort();
        preview.orderings.dedup();
        preview.orderings.truncate(MAX_LISTED_ENTITIES);
    }

    /// The configurations that refer to the operation's plugin. Asks nodes with an Admin API until
    /// one answers. If each node has its own configuration, asks up to [`MAX_DBLESS_NODES_ASKED`].
    ///
    /// # Errors
    /// The reason why no node could answer.
    async fn find_references(
        &self,
        operation: &Operation,
    ) -> Result<Vec<(NodeId, pb::References)>, Fault> {
        let owner = self
            .publisher
            .view(|sources| ConfigOwner::of(&sources, &operation.group));
        // In Kong's hybrid mode, the configurations may be on a control plane outside this group.
        if owner != ConfigOwner::Group {
            let message = "kctl does not check the control plane of these data planes";
            return Err(Fault::new(Code::NO_ADMIN_API, message));
        }

        let now = Timestamp::now();
        match self
            .publisher
            .view(|sources| choose_nodes(sources, operation, now))
        {
            NodesToAsk::All(nodes) => {
                let queries = nodes.into_iter().map(|node| async move {
                    let references = self.ask_for_references(&node, operation).await?;
                    Ok((node, references))
                });
                futures_util::future::try_join_all(queries).await
            }
            NodesToAsk::Any(nodes) => Ok(vec![self.ask_until_answered(nodes, operation).await?]),
        }
    }

    async fn ask_until_answered(
        &self,
        nodes: Vec<NodeId>,
        operation: &Operation,
    ) -> Result<(NodeId, pb::References), Fault> {
        let message = format!("no Admin API of group {} answers", operation.group);
        let mut last_error = Fault::new(Code::ADMIN_API_UNREACHABLE, message.clone());
        for node in nodes {
            match self.ask_for_references(&node, operation).await {
                Ok(references) => return Ok((node, references)),
                Err(fault) => {
                    last_error = Fault::new(fault.code, format!("{message}: {}", fault.message))
                }
            }
        }
        Err(last_error)
    }

    async fn ask_for_references(
        &self,
        node: &NodeId,
        operation: &Operation,
    ) -> Result<pb::References, Fault> {
        let (answer, receiver) = oneshot::channel();
        self.ask_agent(
            node,
            AgentRequest::References {
                plugin: operation.plugin.clone(),
                answer,
            },
        )?;
        let Ok(Ok(references)) = tokio::time::timeout(ANSWER_TIMEOUT, receiver).await else {
            let message = format!("the agent of node {node} did not answer");
            return Err(Fault::new(Code::AGENT_UNREACHABLE, message));
        };
        match references.failure {
            Some(failure) => Err(Fault::new(
                Code::parse(&failure.code),
                format!("{node}: {}", failure.message),
            )),
            None => Ok(references),
        }
    }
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
