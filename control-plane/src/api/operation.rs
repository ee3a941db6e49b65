//! The gRPC service for operations: read, watch, pause, resume, promote, retry, excuse, abort.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use kctl_admission::intervention::InterventionRequest;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::operation_service_server::OperationService;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::LocalMember;
use super::intervention::{view_operation, wait_for_end};

/// Changes closer together than this are sent as one.
const DEBOUNCE: Duration = Duration::from_millis(50);
const DEFAULT_LIMIT: u32 = 50;

pub struct OperationApi {
    pub member: Arc<LocalMember>,
    pub shutdown: CancellationToken,
}

impl OperationService for OperationApi {
    async fn get(
        &self,
        request: Request<v1::GetOperationRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        let id = OperationId::new(self.member.accept_as_leader(request).await?.id);
        let view = self.member.view(|sources| view_operation(sources, &id))?;
        Ok(Response::new(view))
    }

    async fn list(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let limit = if request.limit == 0 {
            DEFAULT_LIMIT
        } else {
            request.limit
        };
        let operations = self.member.view(|sources| {
            sources
                .newest_operations()
                .filter(|operation| !request.running || !operation.phase.has_ended())
                .filter(|operation| {
                    request.batch.is_empty() || operation.batch.as_ref() == Some(&request.batch)
                })
                .take(limit as usize)
                .map(|operation| sources.operation(operation))
                .collect()
        });
        Ok(Response::new(v1::ListOperationsResponse { operations }))
    }

    async fn pause(
        &self,
        request: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(request.into_inner(), InterventionRequest::Pause)
            .await
    }

    async fn resume(
        &self,
        request: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(request.into_inner(), InterventionRequest::Resume)
            .await
    }

    async fn promote(
        &self,
        request: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(request.into_inner(), InterventionRequest::Promote)
            .await
    }

    async fn retry(
        &self,
        request: Request<v1::RetryRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        let request = request.into_inner();
        let intervention = InterventionRequest::Retry {
            failed_only: request.failed_only,
        };
        self.intervene(request.step_in.unwrap_or_default(), intervention)
            .await
    }

    async fn excuse(
        &self,
        request: Request<v1::ExcuseRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        let request = request.into_inner();
        self.intervene(
            request.step_in.unwrap_or_default(),
            InterventionRequest::Excuse { node: request.node },
        )
        .await
    }

    async fn abort(
        &self,
        request: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(request.into_inner(), InterventionRequest::Abort)
            .await
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::OperationView, Status>> + Send>>;

    /// Streams the operation's view whenever it changes, until the operation ends.
    async fn watch(
        &self,
        request: Request<v1::GetOperationRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let id = OperationId::new(self.member.accept_as_leader(request).await?.id);
        let first = self.member.view(|sources| view_operation(sources, &id))?;

        let member = self.member.clone();
        let shutdown = self.shutdown.clone();
        let stream = async_stream::try_stream! {
            // The view depends on the replicated state, the agents' statuses, and the planner's
            // report of what operations wait for.
            let mut applied = member.consensus.watch_applied();
            let mut inventory = member.inventory.watch();
            let mut report = member.publisher.report.clone();
            let mut last = first.clone();
            yield first;

            while !last.has_ended() {
                // Cancel-safe: every arm only waits for a change, and the view is read again.
                let stops_leading = tokio::select! {
                    () = shutdown.cancelled() => true,
                    () = member.consensus.wait_until_deposed() => true,
                    _ = applied.changed() => false,
                    _ = inventory.changed() => false,
                    _ = report.changed() => false,
                };
                if stops_leading {
                    Err(member.not_leader().to_status(member.consensus.leader_url().as_deref()))?;
                }

                // Pause, so that a burst of changes yields one view. The end of the operation cuts
                // the pause short, because no change follows it.
                wait_for_end(&member, &OperationId::new(&last.id), DEBOUNCE).await;

                // Mark before reading, so that a change in between wakes the next round.
                applied.mark_unchanged();
                inventory.mark_unchanged();
                report.mark_unchanged();
                let view = member.view(|sources| view_operation(sources, &id))?;
                if view != last {
                    last = view.clone();
                    yield view;
                }
            }
        };
        Ok(Response::new(Box::pin(stream)))
    }
}
