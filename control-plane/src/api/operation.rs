//! API of operations: read, watch, pause, resume, promote, retry, excuse, abort.

use std::pin::Pin;
use std::time::Duration;

use futures_util::Stream;
use kctl_shared::fault::Fault;
use kctl_shared::operation_id::OperationId;
use kctl_shared::proto::v1::{self, operation_service_server::OperationService};
use tonic::{Request, Response, Status};

use super::Api;
use super::intervention::InterventionRequest;

/// Changes closer together than this are sent as one.
const MERGE: Duration = Duration::from_millis(50);
const DEFAULT_LIMIT: u32 = 50;

impl Api {
    fn operation_view(&self, id: &str) -> Result<v1::OperationView, Fault> {
        self.publisher.view(|s| {
            s.state
                .operation(&OperationId::new(id))
                .map(|o| s.operation(o))
        })
    }
}

#[tonic::async_trait]
impl OperationService for Api {
    async fn get(
        &self,
        r: Request<v1::GetOperationRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.as_leader().await?;
        Ok(Response::new(self.operation_view(&r.into_inner().id)?))
    }

    async fn list(
        &self,
        r: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsResponse>, Status> {
        let r = self.on_leader(r).await?;
        let limit = if r.limit == 0 { DEFAULT_LIMIT } else { r.limit };
        let operations = self.publisher.view(|s| {
            let wanted = s
                .newest_operations()
                .filter(|o| !r.running || !o.phase.has_ended());
            let wanted =
                wanted.filter(|o| r.batch.is_empty() || o.batch.as_ref() == Some(&r.batch));
            wanted
                .take(limit as usize)
                .map(|o| s.operation(o))
                .collect()
        });
        Ok(Response::new(v1::ListOperationsResponse { operations }))
    }

    async fn pause(
        &self,
        r: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(r.into_inner(), InterventionRequest::Pause)
            .await
    }

    async fn resume(
        &self,
        r: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(r.into_inner(), InterventionRequest::Resume)
            .await
    }

    async fn promote(
        &self,
        r: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(r.into_inner(), InterventionRequest::Promote)
            .await
    }

    async fn retry(
        &self,
        r: Request<v1::RetryRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        let r = r.into_inner();
        let intervention = InterventionRequest::Retry {
            failed_only: r.failed_only,
        };
        self.intervene(r.step_in.unwrap_or_default(), intervention)
            .await
    }

    async fn excuse(
        &self,
        r: Request<v1::ExcuseRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        let r = r.into_inner();
        self.intervene(
            r.step_in.unwrap_or_default(),
            InterventionRequest::Excuse { node: r.node },
        )
        .await
    }

    async fn abort(
        &self,
        r: Request<v1::StepInRequest>,
    ) -> Result<Response<v1::OperationView>, Status> {
        self.intervene(r.into_inner(), InterventionRequest::Abort)
            .await
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::OperationView, Status>> + Send>>;

    async fn watch(
        &self,
        r: Request<v1::GetOperationRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let id = self.on_leader(r).await?.id;
        let first = self.operation_view(&id)?;

        let api = self.clone();
        let stream = async_stream::try_stream! {
            let mut applied = api.consensus.watch_applied();
            let mut heard = api.inventory.watch();
            let mut report = api.publisher.report.clone();
            let mut last = first.clone();
            yield first;

            while !last.has_ended() {
                // Cancel-safe: every arm only waits for a change, and the view is read again.
                let lost = tokio::select! {
                    () = api.shutdown.cancelled() => true,
                    () = api.consensus.deposed() => true,
                    _ = applied.changed() => false,
                    _ = heard.changed() => false,
                    _ = report.changed() => false,
                };
                if lost {
                    Err(api.not_leader().to_status(api.publisher.leader_url().as_deref()))?;
                }

                // Wait, then mark the watches, then read: a burst of changes yields one view, and no later change is
                // lost.
                tokio::time::sleep(MERGE).await;
                applied.mark_unchanged();
                heard.mark_unchanged();
                report.mark_unchanged();
                let view = api.operation_view(&id)?;
                if view != last {
                    last = view.clone();
                    yield view;
                }
            }
        };
        Ok(Response::new(Box::pin(stream)))
    }
}
