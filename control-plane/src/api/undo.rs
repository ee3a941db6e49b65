//! Decides on the undo of a plugin. A running operation does not hold it up while clients suffer (I24).

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation_id::OperationId;
use kctl_shared::proto::v1;

use super::Api;
use super::batch::part;
use super::intervention::InterventionRequest;
use crate::admission::{self, Decision, Obstacle, request};
use crate::state::operation::RequestKey;

/// How long an undo waits for the end of another operation. After that, the plugin is busy.
const PATIENCE: Duration = Duration::from_secs(20);

impl Api {
    pub(super) async fn decide_undo(&self, r: &v1::UndoRequest) -> Result<Decision, Fault> {
        let key = RequestKey {
            id: request::request_id(&r.request_id)?,
            body: request::body_hash(r),
        };
        match self.publisher.view(|s| admission::obstacle_to_undo(s, r))? {
            None => {}
            // The abort has the undo's key, so that a retry of the undo does not go back one more revision.
            Some(Obstacle::Harmful(operation)) => {
                self.abort_for_undo(&operation, key).await?;
                return Ok(Decision::Known(operation));
            }
            Some(Obstacle::InTheWay(operation)) => {
                let id = part(&key.id, &r.group, operation.as_str());
                self.abort_for_undo(&operation, RequestKey { id, ..key })
                    .await?;
                self.wait_for_end(&operation).await;
            }
            Some(Obstacle::Ending(operation)) => self.wait_for_end(&operation).await,
        }
        self.publisher.view(|s| admission::undo(s, r))
    }

    async fn abort_for_undo(&self, operation: &OperationId, key: RequestKey) -> Result<(), Fault> {
        let reason = "an undo was requested while clients suffered";
        match self
            .propose_intervention(operation, key, reason, &InterventionRequest::Undo, false)
            .await
        {
            Err(fault) if fault.code != Code::OPERATION_ROLLING_BACK => Err(fault),
            _ => Ok(()),
        }
    }

    async fn wait_for_end(&self, operation: &OperationId) {
        let mut applied = self.consensus.watch_applied();
        let runs = || {
            self.consensus
                .with_state(|s| s.live_operations().any(|live| live.id == *operation))
        };
        let ended = async { while runs() && applied.changed().await.is_ok() {} };
        let _still_busy = tokio::time::timeout(PATIENCE, ended).await;
    }
}
