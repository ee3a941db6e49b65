//! Batches: requests for several plugins, whose operations start together or not at all.
//!
//! A *part* is the request for one plugin. Admission validates it like a single request, and
//! decides whether it needs an operation. One command then starts the operations of all parts.

use kctl_admission::Decision;
use kctl_core::state::Command;
use kctl_core::state::batch::{MAX_BATCH, batch_id_reused, combine_rejections};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation_id::OperationId;
use kctl_shared::proto::v1;
use sha2::{Digest as _, Sha256};

use super::plugin::{planned_response, started_response};
use super::{Api, request};

/// The result of one part, from which its response is built.
struct AdmittedPart {
    /// `None` if the cluster already is as requested.
    operation: Option<OperationId>,
    /// What the user has to do after the operation; may be empty.
    note: String,
}

/// The request id of one part of a batch. A retry of the batch gives its parts the same ids.
pub(super) fn derive_request_id(batch_id: &str, group: &str, subject: &str) -> String {
    let digest = Sha256::digest(format!("{batch_id}/{group}/{subject}"));
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest[..16]);
    uuid::Builder::from_random_bytes(bytes)
        .into_uuid()
        .to_string()
}

/// Checks the number of parts, and returns the batch's request id.
fn validate_batch(id: &str, parts: usize) -> Result<String, Fault> {
    if !(1..=MAX_BATCH).contains(&parts) {
        let message = format!("a command takes 1 to {MAX_BATCH} plugins, not {parts}");
        return Err(Fault::new(Code::INVALID_OPERATION, message).hint("split the command"));
    }
    request::parse_request_id(id)
}

/// The decision for each part, or one error that names all rejected parts.
fn decide_parts<R>(
    parts: &[R],
    plugin: impl Fn(&R) -> &str,
    decide: impl Fn(&R) -> Result<Decision, Fault>,
) -> Result<Vec<Decision>, Fault> {
    let mut decisions = Vec::new();
    let mut rejections = Vec::new();
    let mut seen = Vec::new();
    for part in parts {
        let name = request::parse_plugin(plugin(part))?;
        if seen.contains(&name) {
            return Err(
                Fault::new(Code::PLUGIN_TWICE, format!("{name} is named twice"))
                    .hint("name it once"),
            );
        }
        match decide(part) {
            Ok(decision) => decisions.push(decision),
            Err(fault) => rejections.push((name.clone(), fault)),
        }
        seen.push(name);
    }
    combine_rejections(&rejections)?;
    Ok(decisions)
}

impl Api {
    pub(super) async fn begin_installs(
        &self,
        request: v1::InstallBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
        self.confirm_leadership().await?;
        let batch = validate_batch(&request.request_id, request.installs.len())?;
        let parts: Vec<_> = request
            .installs
            .into_iter()
            .map(|install| v1::InstallRequest {
                request_id: derive_request_id(&batch, &install.group, &install.plugin),
                dry_run: request.dry_run,
                rehearse: request.rehearse,
                ..install
            })
            .collect();
        let mut decisions = self.publisher.view(|sources| {
            decide_parts(
                &parts,
                |part| &part.plugin,
                |part| kctl_admission::install(sources, part),
            )
        })?;
        self.publisher
            .view(|sources| kctl_admission::gather_dry_runs(sources, &mut decisions));
        // A dry run that rehearses sends test requests on a node, so it needs real operations.
        let only_plans = request.dry_run && !request.rehearse;
        self.start_batch(batch, decisions, only_plans).await
    }

    pub(super) async fn begin_removals(
        &self,
        request: v1::RemoveBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
        self.confirm_leadership().await?;
        let batch = validate_batch(&request.request_id, request.removals.len())?;
        let parts: Vec<_> = request
            .removals
            .into_iter()
            .map(|removal| v1::RemoveRequest {
                request_id: derive_request_id(&batch, &removal.group, &removal.plugin),
                dry_run: request.dry_run,
                ..removal
            })
            .collect();
        let decisions = self.publisher.view(|sources| {
            decide_parts(
                &parts,
                |part| &part.plugin,
                |part| kctl_admission::remove(sources, part),
            )
        })?;
        let mut previews = Vec::new();
        for decision in &decisions {
            previews.push(self.check_removal(decision, request.dry_run).await?);
        }
        let mut accepted = self.start_batch(batch, decisions, request.dry_run).await?;
        for (part, preview) in accepted.operations.iter_mut().zip(previews) {
            part.preview = preview;
        }
        Ok(accepted)
    }

    /// Starts the new operations with one command, and returns a response for each decision.
    async fn start_batch(
        &self,
        batch: String,
        decisions: Vec<Decision>,
        dry_run: bool,
    ) -> Result<v1::BatchAccepted, Fault> {
        let mut parts = Vec::new();
        let mut operations = Vec::new();
        let mut is_retry = false;
        for decision in decisions {
            parts.push(match decision {
                Decision::Satisfied => AdmittedPart {
                    operation: None,
                    note: String::new(),
                },
                // An earlier request with the same id has started this operation.
                Decision::Known(id) => {
                    is_retry = true;
                    AdmittedPart {
                        operation: Some(id),
                        note: String::new(),
                    }
                }
                Decision::Start(mut operation) => {
                    operation.batch = Some(batch.clone());
                    let part = AdmittedPart {
                        operation: Some(operation.id.clone()),
                        note: self.follow_up_note(&operation).await,
                    };
                    operations.push(*operation);
                    part
                }
            });
        }

        // A true retry has no new parts, because all parts of a batch start together.
        if is_retry && !operations.is_empty() {
            return Err(batch_id_reused(&batch));
        }

        let planned = operations.clone();
        // A dry run uploads no release, and the state machine would reject an unknown one.
        let can_apply = !dry_run || planned.iter().all(|plan| self.is_uploaded(plan));
        if can_apply && !planned.is_empty() {
            self.propose_or_dry_run(vec![Command::StartBatch { operations }], dry_run, |_| ())
                .await?;
        }

        let mut responses = Vec::new();
        for AdmittedPart { operation, note } in parts {
            let Some(id) = operation else {
                // A response without an operation tells the client that there is nothing to do.
                responses.push(v1::OperationAccepted::default());
                continue;
            };
            let response = self.publisher.view(|sources| {
                if dry_run && let Some(plan) = planned.iter().find(|plan| plan.id == id) {
                    return Ok(planned_response(sources, plan, note));
                }
                started_response(sources, &id, note)
            })?;
            responses.push(response);
        }
        Ok(v1::BatchAccepted {
            batch,
            operations: responses,
        })
    }
}
