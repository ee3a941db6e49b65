//! Decides on the undo of a plugin, and first clears away an operation that blocks it.
//!
//! Normally a running operation makes the plugin busy. While traffic shows harm to clients, the
//! undo aborts that operation instead (invariant I24 in ARCHITECTURE.md: an undo that ends harm
//! does not wait). A dry run that blocks the undo is ended even without harm.

use std::time::Duration;

use kctl_admission::migrations::MigrationsByRelease;
use kctl_admission::{Decision, Obstacle, request};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::Command;
use kctl_state::state::operation::{Intervention, RequestKey};

use super::batch::add_warnings;
use crate::api::Api;
use kctl_admission::intervention::InterventionRequest;

/// How long an undo waits for the end of another operation. After that, the plugin is busy.
const OPERATION_END_TIMEOUT: Duration = Duration::from_secs(20);
const RESCUE_REASON: &str = "an undo was requested while clients suffered";

impl Api {
    /// Starts the undos of several plugins. Changes of releases form the `batch`, because they may
    /// share a module. The undo of a removal cannot roll back once it restores configurations, so
    /// it runs beside the batch.
    pub(in crate::api) async fn begin_undos(
        &self,
        batch: String,
        undos: Vec<v1::UndoRequest>,
        dry_run: bool,
    ) -> Result<Vec<v1::OperationAccepted>, Fault> {
        let mut together = Vec::new();
        let mut alone = Vec::new();
        for undo in undos {
            let (decision, warnings) = self
                .decide_undo(&v1::UndoRequest { dry_run, ..undo })
                .await?;
            match &decision {
                Decision::Start(operation) if operation.previous.is_some() => {
                    together.push((decision, warnings))
                }
                _ => alone.push((decision, warnings)),
            }
        }
        if together.len() == 1 {
            alone.append(&mut together);
        }

        let (decisions, mut warnings): (Vec<_>, Vec<_>) = together.into_iter().unzip();
        let mut answers = self
            .start_batch(batch, decisions, dry_run)
            .await?
            .operations;
        for (decision, own_warnings) in alone {
            warnings.push(own_warnings);
            answers.push(self.execute_decision(decision, dry_run).await?);
        }
        add_warnings(&mut answers, warnings);
        Ok(answers)
    }

    /// Returns the decision, and the warnings about migrations.
    pub(in crate::api) async fn decide_undo(
        &self,
        request: &v1::UndoRequest,
    ) -> Result<(Decision, Vec<String>), Fault> {
        let mut decision = self.admit_undo(request).await?;
        let none_declared = MigrationsByRelease::new();
        let warnings = self
            .plan_migrations(&mut decision, request.force_migrations, none_declared)
            .await?;
        Ok((decision, warnings))
    }

    async fn admit_undo(&self, request: &v1::UndoRequest) -> Result<Decision, Fault> {
        // The idempotency key, by which the state machine recognizes a retry.
        let key = RequestKey {
            id: request::parse_request_id(&request.request_id)?,
            body: request::body_hash(request),
        };
        let obstacle = self
            .publisher
            .view(|sources| kctl_admission::obstacle_to_undo(sources, request))?;
        match obstacle {
            None => {}
            // The operation causes the harm, so its abort is the whole undo. The abort is recorded
            // under the undo's key, so a retry is recognized and does not undo a second change.
            Some(Obstacle::Harmful(operation)) => {
                self.abort_for_undo(&operation, key, RESCUE_REASON).await?;
                return Ok(Decision::Known(operation));
            }
            // The abort and the undo are two commands here, so the abort needs a key of its own.
            Some(Obstacle::InTheWay(operation)) => {
                self.ensure_migrations_allow(request).await?;
                let id = request::derive_request_id(&key.id, &request.group, operation.as_str());
                self.abort_for_undo(&operation, RequestKey { id, ..key }, RESCUE_REASON)
                    .await?;
                self.wait_for_end(&operation).await;
            }
            Some(Obstacle::DryRun(operation)) => {
                let id = request::derive_request_id(&key.id, &request.group, operation.as_str());
                self.end_dry_run(&operation, RequestKey { id, ..key })
                    .await?;
            }
            // The operation is past its last step.
            Some(Obstacle::Ending(operation)) => self.wait_for_end(&operation).await,
        }

        self.publisher
            .view(|sources| kctl_admission::undo(sources, request))
    }

    /// Aborts the operation. It is no error if it is rolling back already.
    pub(in crate::api) async fn abort_for_undo(
        &self,
        operation: &OperationId,
        key: RequestKey,
        reason: &str,
    ) -> Result<(), Fault> {
        let dry_run = false;
        match self
            .propose_intervention(operation, key, reason, &InterventionRequest::Undo, dry_run)
            .await
        {
            Err(fault) if fault.code != Code::OPERATION_ROLLING_BACK => Err(fault),
            _ => Ok(()),
        }
    }

    /// It is no error if the operation has just ended by itself.
    async fn end_dry_run(&self, operation: &OperationId, key: RequestKey) -> Result<(), Fault> {
        let command = Command::Intervene {
            operation: operation.clone(),
            request: key,
            reason: "an undo was requested".into(),
            what: Intervention::Undo,
        };
        match self.propose(command).await {
            Err(fault) if fault.code != Code::OPERATION_ENDED => Err(fault),
            _ => Ok(()),
        }
    }

    /// Waits for at most [`OPERATION_END_TIMEOUT`]. Admission rejects the undo if that was too
    /// short.
    async fn wait_for_end(&self, operation: &OperationId) {
        let mut applied = self.consensus.watch_applied();
        let is_running = || {
            self.consensus
                .with_state(|state| state.live_operations().any(|live| live.id == *operation))
        };
        let ended = async { while is_running() && applied.changed().await.is_ok() {} };
        let _still_busy = tokio::time::timeout(OPERATION_END_TIMEOUT, ended).await;
    }
}
