//! Handles a person's interventions in an operation: pause, resume, promote, retry, excuse, abort.
//!
//! The command names the operation's current step. If the operation has moved on before the command
//! is applied, the state machine rejects it as `SUPERSEDED`, and the leader builds it again.

use std::time::Duration;

use kctl_admission::intervention::InterventionRequest;
use kctl_admission::request;
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::operation::RequestKey;
use kctl_state::state::{Command, batch};
use kctl_views::ViewSources;
use tonic::{Response, Status};

use super::LocalMember;
use super::operation::OperationApi;

/// How often a command is built if its operation keeps moving on.
const MAX_ATTEMPTS: usize = 5;

impl OperationApi {
    /// Intervenes in one operation, or in all operations of a batch if the id names one. A batch
    /// has one operation for each plugin of a command.
    pub(super) async fn intervene(
        &self,
        request: v1::StepInRequest,
        intervention: InterventionRequest,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.member.confirm_leadership().await?;
        let batch: Vec<String> = self.member.with_state(|state| {
            batch::operations_of(state, &request.id)
                .map(|operation| operation.id.to_string())
                .collect()
        });
        let view = if batch.is_empty() {
            self.intervene_in_one(request, &intervention).await?
        } else {
            self.intervene_in_batch(batch, request, &intervention)
                .await?
        };
        Ok(Response::new(view))
    }

    /// Tries each operation. Returns the first success, or the first error if all failed.
    async fn intervene_in_batch(
        &self,
        operation_ids: Vec<String>,
        request: v1::StepInRequest,
        intervention: &InterventionRequest,
    ) -> Result<v1::OperationView, Fault> {
        let batch_request_id = request::parse_request_id(&request.request_id)?;
        let mut results = Vec::new();
        for id in operation_ids {
            // An operation's id is unique even without its group.
            let no_group = "";
            let request_id = request::derive_request_id(&batch_request_id, no_group, &id);
            let part = v1::StepInRequest {
                request_id,
                id,
                ..request.clone()
            };
            match self.intervene_in_one(part, intervention).await {
                // A retry at the next leader continues with the remaining operations.
                Err(fault)
                    if matches!(fault.code.class(), Class::Unavailable | Class::Temporary) =>
                {
                    return Err(fault);
                }
                result => results.push(result),
            }
        }

        match results.iter().position(Result::is_ok) {
            Some(first_success) => results.remove(first_success),
            // A batch is never empty.
            None => results.remove(0),
        }
    }

    async fn intervene_in_one(
        &self,
        request: v1::StepInRequest,
        intervention: &InterventionRequest,
    ) -> Result<v1::OperationView, Fault> {
        let reason = request::parse_reason(&request.reason)?;
        let key = RequestKey {
            id: request::parse_request_id(&request.request_id)?,
            body: intervention.body_hash(&request),
        };
        propose_intervention(
            &self.member,
            &OperationId::new(&request.id),
            key,
            &reason,
            intervention,
            request.dry_run,
        )
        .await
    }
}

/// Commits an intervention, and returns the operation as it is afterwards. A dry
/// run applies it only to a copy of the state.
async fn propose_intervention(
    member: &LocalMember,
    target: &OperationId,
    key: RequestKey,
    reason: &str,
    intervention: &InterventionRequest,
    dry_run: bool,
) -> Result<v1::OperationView, Fault> {
    let view = |sources: ViewSources<'_>| view_operation(sources, target);

    for attempts_left in (0..MAX_ATTEMPTS).rev() {
        let command = member.with_state(|state| {
            let operation = state.operation(target)?;
            let what = intervention.resolve(state, operation, reason)?;
            Ok::<_, Fault>(Command::Intervene {
                operation: target.clone(),
                request: key.clone(),
                reason: reason.to_owned(),
                what,
            })
        })?;
        if dry_run {
            return member.dry_run(vec![command], view).await?;
        }
        match member.propose(command).await {
            Ok(_) => break,
            Err(fault) if attempts_left > 0 && fault.code == Code::SUPERSEDED => {}
            Err(fault) => return Err(fault),
        }
    }
    member.view(view)
}

/// Aborts the operation. It is no error if it is rolling back already.
pub(super) async fn abort_for_undo(
    member: &LocalMember,
    operation: &OperationId,
    key: RequestKey,
    reason: &str,
) -> Result<(), Fault> {
    let dry_run = false;
    let undo = InterventionRequest::Undo;
    match propose_intervention(member, operation, key, reason, &undo, dry_run).await {
        Err(fault) if fault.code != Code::OPERATION_ROLLING_BACK => Err(fault),
        _ => Ok(()),
    }
}

/// Waits until the operation has ended, for at most `limit`.
pub(super) async fn wait_for_end(member: &LocalMember, id: &OperationId, limit: Duration) {
    let ended = member
        .consensus
        .wait_until(|state| state.live_operations().all(|live| live.id != *id));
    let _still_runs = tokio::time::timeout(limit, ended).await;
}

pub(super) fn view_operation(
    sources: ViewSources<'_>,
    id: &OperationId,
) -> Result<v1::OperationView, Fault> {
    Ok(sources.operation(sources.state.operation(id)?))
}
