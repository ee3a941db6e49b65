//! Previews a removal. Asks an agent of the group which configurations refer to the plugin now.
//!
//! If the answer is late, the preview says that the configurations are unknown.
//!
//! The question travels over the agent's session, where [`ReferenceQueries`] awaits the answer.

use std::collections::BTreeMap;
use std::time::Duration;

use kctl_admission::removal_preview::{NodesToAsk, add_answers, choose_nodes, describe_files};
use kctl_inventory::AgentRequest;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::proto::agent::control_message::Body as ToAgent;
use kctl_protocol::proto::{agent as pb, v1};
use kctl_state::state::operation::Operation;
use tokio::sync::oneshot;

use crate::api::LocalMember;

/// An agent answers within four seconds, with an error if its Kong has not responded by then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Describes what a removal would delete: files, and Kong's configurations of the plugin.
pub(super) async fn preview_removal(
    member: &LocalMember,
    operation: &Operation,
) -> v1::RemovePreview {
    let mut preview = member.with_state(|state| describe_files(state, operation));

    match find_references(member, operation).await {
        Ok(answers) => {
            member.with_state(|state| add_answers(state, &mut preview, operation, answers))
        }
        Err(fault) => preview.unknown = Some(kctl_views::error(&fault.into())),
    }
    preview
}

/// The configurations that refer to the operation's plugin. Asks nodes with an Admin API until
/// one answers. If each node has its own configuration, asks several.
///
/// # Errors
/// The reason why no node could answer.
async fn find_references(
    member: &LocalMember,
    operation: &Operation,
) -> Result<Vec<(NodeId, pb::References)>, Fault> {
    match member.view(|sources| choose_nodes(sources, operation))? {
        NodesToAsk::All(nodes) => {
            let queries = nodes.into_iter().map(|node| async move {
                let references = ask_for_references(member, &node, operation).await?;
                Ok((node, references))
            });
            futures_util::future::try_join_all(queries).await
        }
        NodesToAsk::Any(nodes) => Ok(vec![ask_until_answered(member, nodes, operation).await?]),
    }
}

async fn ask_until_answered(
    member: &LocalMember,
    nodes: Vec<NodeId>,
    operation: &Operation,
) -> Result<(NodeId, pb::References), Fault> {
    let message = format!("no Admin API of group {} answers", operation.group);
    let mut last_error = Fault::new(Code::ADMIN_API_UNREACHABLE, message.clone());
    for node in nodes {
        match ask_for_references(member, &node, operation).await {
            Ok(references) => return Ok((node, references)),
            Err(fault) => {
                last_error = Fault::new(fault.code, format!("{message}: {}", fault.message))
            }
        }
    }
    Err(last_error)
}

async fn ask_for_references(
    member: &LocalMember,
    node: &NodeId,
    operation: &Operation,
) -> Result<pb::References, Fault> {
    let (answer, receiver) = oneshot::channel();
    member.ask_agent(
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
