//! The dashboard's buttons that intervene in a running operation, at `/operations/{id}/{verb}`.
//!
//! Each makes the same gRPC call as `kctl operation VERB`: first as a dry run for the preview, and
//! again after the person has confirmed.

use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ExcuseRequest, OperationView, RetryRequest, StepInRequest};
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_protocol::word_enum;

use super::{Action, Mode, Preview, no_such_verb, request_id};
use crate::http::page::request::into_message;
use crate::http::page::summary::operation_title;
use crate::http::page::{PageRequest, link};

word_enum! {
    pub(in crate::http::page) enum OperationAction {
        Pause = "pause",
        Resume = "resume",
        Promote = "promote",
        Retry = "retry",
        Excuse = "excuse",
        Abort = "abort",
    }
}

impl OperationAction {
    async fn send(
        self,
        request: &PageRequest,
        reason: String,
        mode: Mode,
    ) -> Result<OperationView, Fault> {
        let message = StepInRequest {
            request_id: request_id(),
            id: target_id(request).into(),
            reason,
            dry_run: mode == Mode::DryRun,
        };
        let mut client = request.operation_client();
        into_message(match self {
            Self::Pause => client.pause(message).await,
            Self::Resume => client.resume(message).await,
            Self::Promote => client.promote(message).await,
            Self::Retry => {
                client
                    .retry(RetryRequest {
                        step_in: Some(message),
                        failed_only: false,
                    })
                    .await
            }
            Self::Excuse => {
                client
                    .excuse(ExcuseRequest {
                        step_in: Some(message),
                        node: request.query.node.clone(),
                    })
                    .await
            }
            Self::Abort => client.abort(message).await,
        })
    }

    /// Returns a text that must be the same at preview and confirmation; empty if nothing must.
    ///
    /// `promote` and `resume` approve the current wave of nodes. If another person approves it
    /// first, the number of finished steps changes, so this confirmation cannot approve the next.
    fn confirmation_terms(self, plan: &OperationView) -> String {
        if !matches!(self, Self::Promote | Self::Resume) {
            return String::new();
        }
        let finished_steps = plan.steps.iter().filter(|step| step.finished_at.is_some());
        finished_steps.count().to_string()
    }

    fn describe_effect(self) -> &'static str {
        match self {
            Self::Pause => {
                "Nodes that are being changed finish. No other node starts until you resume, \
                 retry or abort."
            }
            Self::Resume => "The operation continues with its next step.",
            Self::Promote => {
                "The bake and the pause after this wave end now, and the next step begins."
            }
            Self::Retry => "The interrupted step runs again on the nodes that are not verified.",
            Self::Excuse => {
                "No barrier waits for this node any more, and the operation ends as partial."
            }
            Self::Abort => {
                "The operation rolls back, until every node is as it was before. Migrations stay."
            }
        }
    }
}

/// The id that a verb applies to. Operations that were started together move together, so this is
/// the id of their batch, if they have one, and otherwise the id in the URL.
fn target_id(request: &PageRequest) -> &str {
    let operation = request
        .running_operations()
        .find(|operation| operation.id == request.name);
    operation.map_or(&request.name, OperationView::batch_or_id)
}

/// A warning if the verb also reaches other operations of the plan's batch.
fn batch_warning(request: &PageRequest, plan: &OperationView) -> Option<String> {
    let titles: Vec<_> = request
        .running_operations()
        .filter(|operation| !operation.batch.is_empty() && operation.batch == plan.batch)
        .map(operation_title)
        .collect();
    if titles.len() <= 1 {
        return None;
    }
    Some(format!(
        "This applies to each operation of the batch that allows it: {}.",
        titles.join(", ")
    ))
}

impl Action for OperationAction {
    fn from_request(request: &PageRequest) -> Result<Self, Fault> {
        Self::parse(&request.verb).ok_or_else(|| no_such_verb(request))
    }

    async fn preview(&self, request: &PageRequest) -> Result<Preview, Fault> {
        // An excuse needs a reason, even in a dry run.
        let plan = self.send(request, "preview".into(), Mode::DryRun).await?;
        let verb = &request.verb;
        let node = &request.query.node;
        let is_excuse = *self == Self::Excuse;
        let mut command =
            SuggestedCommand::new(&format!("operation {verb}")).arg(target_id(request));
        let mut node_prefix = String::new();
        if is_excuse {
            command = command.node(node).arg("-m").arg("REASON");
            node_prefix = format!("{node} from ");
        }

        Ok(Preview {
            warnings: batch_warning(request, &plan).into_iter().collect(),
            title: format!("{verb} {node_prefix}{}", operation_title(&plan)),
            text: self.describe_effect().into(),
            command: command.to_string(),
            back: link::operation(&request.name),
            terms: self.confirmation_terms(&plan),
            needs_reason: is_excuse,
            plan: Some(plan),
            ..Preview::default()
        })
    }

    async fn perform(&self, request: &PageRequest, reason: String) -> Result<String, Fault> {
        self.send(request, reason, Mode::Commit)
            .await
            .map(|_| link::operation(&request.name))
    }
}
