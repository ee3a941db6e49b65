//! Decides on the undo of a plugin, and first clears away an operation that blocks it.
//!
//! Normally a running operation makes the plugin busy. While traffic shows harm to clients, the
//! undo aborts that operation instead (invariant I24 in invariants.md: an undo that ends harm
//! does not wait). `--dry-run --rehearse` also runs an operation that locks the plugin. The undo
//! ends that one even without harm.

use std::time::Duration;

use kctl_admission::migrations::{IncomingRelease, MigrationsByRelease};
use kctl_admission::{BlockingOperation, Decision, request};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::Command;
use kctl_state::state::operation::{Intervention, RequestKey};

use super::PluginApi;
use super::batch::add_warnings;
use crate::api::intervention::{abort_for_undo, wait_for_end};

/// How long an undo waits for the end of another operation. After that, the plugin is busy.
const OPERATION_END_TIMEOUT: Duration = Duration::from_secs(20);
const RESCUE_REASON: &str = "an undo was requested while clients suffered";

impl PluginApi {
    /// Starts the undos of several plugins. Those that replace an installed release start together
    /// as `batch`, because they may share a module. The others start alone: the undo of a removal
    /// cannot roll back once it restores configurations.
    pub async fn begin_undos(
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
            // `previous` is the installed release, which the undo replaces.
            match &decision {
                Decision::Start(operation) if operation.previous.is_some() => {
                    together.push((decision, warnings))
                }
                _ => alone.push((decision, warnings)),
            }
        }
        // A single operation needs no batch.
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
    async fn decide_undo(
        &self,
        request: &v1::UndoRequest,
    ) -> Result<(Decision, Vec<String>), Fault> {
        let mut decision = self.admit_undo(request).await?;
        // An undo's request declares no migrations of its own.
        let declared = MigrationsByRelease::new();
        let warnings = self
            .plan_migrations(&mut decision, request.force_migrations, declared)
            .await?;
        Ok((decision, warnings))
    }

    /// Ends or awaits an operation that blocks the undo, and then asks admission.
    async fn admit_undo(&self, request: &v1::UndoRequest) -> Result<Decision, Fault> {
        // The idempotency key, by which the state machine recognizes a retry.
        let key = RequestKey {
            id: request::parse_request_id(&request.request_id)?,
            body: request::body_hash(request),
        };
        // If the abort and the undo are two commands, the abort needs a key of its own.
        let abort_key_for = |operation: &OperationId| RequestKey {
            id: request::derive_request_id(&key.id, &request.group, operation.as_str()),
            body: key.body.clone(),
        };
        let member = &self.member;
        match member.view(|sources| kctl_admission::obstacle_to_undo(sources, request))? {
            None => {}
            // The operation causes the harm, so its abort is the whole undo. The abort is recorded
            // under the undo's key, so a retry is recognized and does not undo a second change.
            Some(BlockingOperation::Harmful(operation)) => {
                abort_for_undo(member, &operation, key, RESCUE_REASON).await?;
                // `Known` answers with an existing operation, and starts none.
                return Ok(Decision::Known(operation));
            }
            // The operation does not cause the harm, but locks the plugin.
            Some(BlockingOperation::InTheWay(operation)) => {
                // The database migrations of the release that comes back may forbid the undo. Check
                // them first, so that such an undo aborts nothing.
                let restored = member.with_state(|state| IncomingRelease::of_undo(state, request));
                if let Some(restored) = restored {
                    self.check_migrations(&restored, MigrationsByRelease::new())
                        .await?;
                }
                abort_for_undo(member, &operation, abort_key_for(&operation), RESCUE_REASON)
                    .await?;
                wait_for_end(member, &operation, OPERATION_END_TIMEOUT).await;
            }
            Some(BlockingOperation::DryRun(operation)) => {
                self.end_dry_run(&operation, abort_key_for(&operation))
                    .await?;
            }
            // The operation is past its last step.
            Some(BlockingOperation::Ending(operation)) => {
                wait_for_end(member, &operation, OPERATION_END_TIMEOUT).await
            }
        }

        member.view(|sources| kctl_admission::undo(sources, request))
    }

    /// Ends an operation that only rehearses. It is no error if it has just ended by itself.
    async fn end_dry_run(&self, operation: &OperationId, key: RequestKey) -> Result<(), Fault> {
        let command = Command::Intervene {
            operation: operation.clone(),
            request: key,
            reason: "an undo was requested".into(),
            what: Intervention::Undo,
        };
        match self.member.propose(command).await {
            Err(fault) if fault.code != Code::OPERATION_ENDED => Err(fault),
            _ => Ok(()),
        }
    }
}
