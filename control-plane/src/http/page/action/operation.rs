//! `/operations/{id}/{verb}`: the same as `kctl operation VERB`.

use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{ExcuseRequest, OperationView, RetryRequest, StepInRequest};
use kctl_shared::word_enum;

use super::{Action, Preview, no_such_verb, request_id};
use crate::http::page::summary::what;
use crate::http::page::visit::answer;
use crate::http::page::{Visit, link};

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
        visit: &Visit,
        reason: String,
        dry_run: bool,
    ) -> Result<OperationView, Fault> {
        let asked = StepInRequest {
            request_id: request_id(),
            id: subject(visit).into(),
            reason,
            dry_run,
        };
        let mut client = visit.operations();
        answer(match self {
            Self::Pause => client.pause(asked).await,
            Self::Resume => client.resume(asked).await,
            Self::Promote => client.promote(asked).await,
            Self::Retry => {
                client
                    .retry(RetryRequest {
                        step_in: Some(asked),
                        failed_only: false,
                    })
                    .await
            }
            Self::Excuse => {
                client
                    .excuse(ExcuseRequest {
                        step_in: Some(asked),
                        node: visit.query.node.clone(),
                    })
                    .await
            }
            Self::Abort => client.abort(asked).await,
        })
    }

    fn text(self) -> &'static str {
        match self {
            Self::Pause => {
                "Nodes that are being changed finish. No other node starts until you resume, retry or abort."
            }
            Self::Resume => "The operation continues with its next step.",
            Self::Promote => {
                "The bake and the pause after this wave end now, and the next step begins."
            }
            Self::Retry => "The interrupted step runs again on the nodes that are not verified.",
            Self::Excuse => {
                "No barrier waits for this node any more, and the operation ends as partial."
            }
            Self::Abort => "The operation rolls back, until every node is as it was before.",
        }
    }
}

/// The id that a verb applies to. The operations of a batch move together, so it is that of the batch if there is one.
fn subject(visit: &Visit) -> &str {
    let batch = visit
        .running()
        .find(|o| o.id == visit.name)
        .map(|o| o.batch.as_str());
    batch
        .filter(|batch| !batch.is_empty())
        .unwrap_or(&visit.name)
}

impl Action for OperationAction {
    fn of(visit: &Visit) -> Result<Self, Fault> {
        Self::parse(&visit.verb).ok_or_else(|| no_such_verb(visit))
    }

    async fn preview(&self, visit: &Visit) -> Result<Preview, Fault> {
        let plan = self.send(visit, "preview".into(), true).await?;
        let verb = &visit.verb;
        let node = &visit.query.node;
        let is_excuse = *self == Self::Excuse;
        let (whom, flags) = match self {
            Self::Excuse => (format!("{node} from "), format!(" --node {node} -m REASON")),
            _ => Default::default(),
        };

        // Another person may have approved this wave meanwhile. The confirmation must not approve the next one.
        let step = plan
            .steps
            .iter()
            .filter(|step| step.finished_at.is_some())
            .count();
        let approves = matches!(self, Self::Promote | Self::Resume);
        let of_batch: Vec<_> = visit
            .running()
            .filter(|o| !o.batch.is_empty() && o.batch == plan.batch)
            .map(what)
            .collect();
        let warning = (of_batch.len() > 1).then(|| {
            format!(
                "This applies to each operation of the batch that allows it: {}.",
                of_batch.join(", ")
            )
        });
        Ok(Preview {
            warnings: warning.into_iter().collect(),
            title: format!("{verb} {whom}{}", what(&plan)),
            text: self.text().into(),
            command: format!("kctl operation {verb} {}{flags}", subject(visit)),
            back: link::operation(&visit.name),
            terms: if approves {
                step.to_string()
            } else {
                String::new()
            },
            needs_reason: is_excuse,
            plan: Some(plan),
            ..Preview::default()
        })
    }

    async fn perform(&self, visit: &Visit, reason: String) -> Result<String, Fault> {
        self.send(visit, reason, false)
            .await
            .map(|_| link::operation(&visit.name))
    }
}
