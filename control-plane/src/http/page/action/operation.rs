//! The dashboard's buttons that intervene in the running operations of a change.
//!
//! Each makes the same gRPC call as `kctl operation VERB`: first as a dry run for the preview, and
//! again after the person has confirmed.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ExcuseRequest, OperationView, RetryRequest, StepInRequest};
use kctl_protocol::word_enum;

use super::{Mode, Preview, request_id};
use crate::http::page::PageRequest;
use crate::http::page::change::ChangeId;
use crate::http::page::request::into_message;
use crate::http::page::summary::operation_title;

word_enum! {
    pub(super) enum Intervention {
        Pause = "pause",
        Resume = "resume",
        Promote = "promote",
        Retry = "retry",
        Excuse = "excuse",
        Abort = "abort",
    }
}

impl Intervention {
    pub async fn send(
        self,
        request: &PageRequest,
        change: &ChangeId,
        reason: String,
        mode: Mode,
    ) -> Result<OperationView, Fault> {
        let operation = change.find_operation(request, "").ok_or_else(|| {
            let message = format!("change {} installs and removes no plugin", change.number);
            Fault::new(Code::OPERATION_NOT_FOUND, message)
        })?;
        let message = StepInRequest {
            request_id: request_id(),
            // Operations that were started together move together.
            id: operation.batch_or_id().to_owned(),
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

    pub async fn preview(self, request: &PageRequest, change: &ChangeId) -> Result<Preview, Fault> {
        // An excuse needs a reason, even in a dry run.
        let plan = self
            .send(request, change, "preview".into(), Mode::DryRun)
            .await?;
        let verb = self.as_str();
        let node = &request.query.node;
        let is_excuse = self == Self::Excuse;
        let (command, node_prefix) = if is_excuse {
            (plan.label().suggest_excuse(node), format!("{node} from "))
        } else {
            (plan.label().suggest(verb), String::new())
        };

        Ok(Preview {
            warnings: batch_warning(request, &plan).into_iter().collect(),
            title: format!("{verb} {node_prefix}{}", operation_title(&plan)),
            text: self.describe_effect().into(),
            command: command.to_string(),
            back: change.address(),
            terms: self.confirmation_terms(&plan),
            needs_reason: is_excuse,
            plan: Some(plan),
            ..Preview::default()
        })
    }

    /// Returns a text that must be the same at preview and confirmation. It names the operation,
    /// because the change may have gone on to its next one.
    ///
    /// `promote` and `resume` approve the current wave of nodes. If another person approves it
    /// first, the number of finished steps changes, so this confirmation cannot approve the next.
    fn confirmation_terms(self, plan: &OperationView) -> String {
        let id = plan.batch_or_id();
        if !matches!(self, Self::Promote | Self::Resume) {
            return id.to_owned();
        }
        let finished_steps = plan.steps.iter().filter(|step| step.finished_at.is_some());
        format!("{id} {}", finished_steps.count())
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
