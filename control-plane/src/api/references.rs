//! Previews a removal. Asks an agent of the group which configurations refer to the plugin now.
//!
//! If the answer is late, the preview says that the configurations are unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::method::Method;
use kctl_shared::name::NodeId;
use kctl_shared::proto::agent::control_message::Body as Down;
use kctl_shared::proto::agent::{self as pb};
use kctl_shared::proto::v1;
use kctl_shared::time::Timestamp;
use tokio::sync::oneshot;

use super::Api;
use crate::admission::hybrid::ConfigOwner;
use crate::inventory::AgentRequest;
use crate::state::operation::Operation;

/// An agent answers within four seconds, also if it could not look.
const ANSWER: Duration = Duration::from_secs(5);
/// Most nodes that are asked, one after the other, until one answers.
const ASKED: usize = 2;
/// Most nodes that are asked at once if each has its own configuration.
const OWN: usize = 50;
/// Most entities in a preview.
const LISTED: usize = 1_000;

/// Open questions to one agent.
#[derive(Debug, Default)]
pub(super) struct ReferenceQueries {
    next: u64,
    open: BTreeMap<u64, oneshot::Sender<pb::References>>,
}

impl ReferenceQueries {
    /// Registers a request and returns the message for it.
    pub(super) fn put(&mut self, ask: AgentRequest) -> Down {
        match ask {
            AgentRequest::Collect { plugin, digest } => Down::Collect(pb::Collect {
                plugin: plugin.to_string(),
                digest: digest.to_string(),
            }),
            AgentRequest::Configs { question } => {
                Down::CompareConfigs(pb::CompareConfigs { question })
            }
            AgentRequest::References { plugin, answer } => {
                // Drop questions whose callers stopped waiting.
                self.open.retain(|_, answer| !answer.is_closed());
                self.next += 1;
                self.open.insert(self.next, answer);
                Down::FindReferences(pb::FindReferences {
                    id: self.next,
                    plugin: plugin.to_string(),
                })
            }
        }
    }

    pub(super) fn answered(&mut self, found: pb::References) {
        if let Some(answer) = self.open.remove(&found.id) {
            let _gone = answer.send(found);
        }
    }
}

impl Api {
    pub(super) async fn preview(&self, operation: &Operation) -> v1::RemovePreview {
        let files = match operation.method {
            Method::Path { .. } => 0,
            Method::Store | Method::Luarocks { .. } => self.consensus.with_state(|s| {
                s.releases
                    .get(&operation.release)
                    .map_or(0, |l| l.files.len() + l.extras.len())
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

        match self.references(operation).await {
            Ok(found) => {
                let names: Vec<&str> = found.iter().map(|(node, _)| node.as_str()).collect();
                preview.asked = names.join(", ");
                let in_files = self
                    .consensus
                    .with_state(|s| s.configures_files(&operation.group));
                preview.references = found.iter().map(|(_, found)| found.total).sum();
                let entities = found.into_iter().flat_map(|(node, found)| {
                    let declared_in = found.declared_in;
                    found
                        .first
                        .into_iter()
                        .map(move |row| entity(&node, &declared_in, in_files, row))
                });
                preview.entities = entities.take(LISTED).collect();
            }
            Err(why) => {
                preview.unknown = Some(v1::ErrorView {
                    code: why.code.into(),
                    message: why.message,
                })
            }
        }
        preview
    }

    /// The configurations that refer to the operation's plugin. Asks nodes with an Admin API until one answers. If each
    /// node has its own configuration, asks all of them.
    ///
    /// # Errors
    /// The reason why no node could answer.
    async fn references(
        &self,
        operation: &Operation,
    ) -> Result<Vec<(NodeId, pb::References)>, Fault> {
        if self
            .publisher
            .view(|s| ConfigOwner::of(&s, &operation.group))
            != ConfigOwner::Group
        {
            let message = "kctl does not check the control plane of these data planes";
            return Err(Fault::new(Code::NO_ADMIN_API, message));
        }

        let now = Timestamp::now();
        let (each, able): (bool, Vec<NodeId>) = self.publisher.view(|s| {
            let nodes = || s.state.nodes_of(&operation.group);
            let each = nodes().all(|(_, node)| node.facts.datastore.is_empty());
            let mut able: Vec<_> = nodes()
                .map(|(node, _)| node)
                .filter(|node| s.fleet.can_apply(node, now))
                .collect();
            // Configurations can differ, so the nodes that are known to use the plugin come first.
            let plugin = operation.plugin.as_str();
            able.sort_by_key(|node| {
                !s.fleet
                    .status(node)
                    .is_some_and(|s| s.kong.in_use.contains(plugin))
            });
            (
                each,
                able.into_iter()
                    .take(if each { OWN } else { ASKED })
                    .cloned()
                    .collect(),
            )
        });
        let none = format!("no Admin API of group {} answers", operation.group);
        if each && !able.is_empty() {
            let asked = able.into_iter().map(|node| async move {
                let found = self.ask(&node, operation).await?;
                Ok((node, found))
            });
            return futures_util::future::try_join_all(asked).await;
        }
        let mut why = Fault::new(Code::ADMIN_API_UNREACHABLE, none.clone());
        for node in able {
            match self.ask(&node, operation).await {
                Ok(found) => return Ok(vec![(node, found)]),
                Err(fault) => why = Fault::new(fault.code, format!("{none}: {}", fault.message)),
            }
        }
        Err(why)
    }

    async fn ask(&self, node: &NodeId, operation: &Operation) -> Result<pb::References, Fault> {
        let (answer, answered) = oneshot::channel();
        self.ask_agent(
            node,
            AgentRequest::References {
                plugin: operation.plugin.clone(),
                answer,
            },
        )?;
        let Ok(Ok(found)) = tokio::time::timeout(ANSWER, answered).await else {
            let message = format!("the agent of node {node} did not answer");
            return Err(Fault::new(Code::AGENT_UNREACHABLE, message));
        };
        match found.failure {
            Some(failure) => Err(Fault::new(
                Code::parse(&failure.code),
                format!("{node}: {}", failure.message),
            )),
            None => Ok(found),
        }
    }
}

/// `in_files`: kctl manages its entries in the declarative configurations of the group.
fn entity(
    node: &NodeId,
    declared_in: &str,
    in_files: bool,
    found: pb::Reference,
) -> v1::EntityView {
    let managed = in_files && found.tagged && !declared_in.is_empty();
    let entity = found.entity.unwrap_or_default();
    let node = if declared_in.is_empty() {
        String::new()
    } else {
        node.to_string()
    };
    v1::EntityView {
        id: entity.id,
        scope: entity.scope,
        target: entity.target,
        attached_to: found.attached_to,
        workspace: entity.workspace,
        node,
        declared_in: declared_in.to_owned(),
        managed,
        from_ingress: found.from_ingress,
        delete_command: found.delete_command,
    }
}
