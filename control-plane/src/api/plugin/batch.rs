//! Batches: requests for several plugins, whose operations start together or not at all.
//!
//! A *part* is the request for one plugin. Admission validates it like a single request, and
//! decides whether it needs an operation. One command then starts the operations of all parts.
//!
//! A dry run usually only plans. With `rehearse`, a node also tries the releases with test
//! requests. That takes real operations, although they install nothing.

use kctl_admission::batch::{build_start, decide_parts, validate_batch};
use kctl_admission::release::is_uploaded;
use kctl_admission::{Decision, declared, request};
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::batch::batch_id_reused;
use kctl_state::state::operation::Operation;
use kctl_state::state::{ClusterState, Command};
use kctl_views::accepted::{planned_response, started_response};

use super::follow_up::write_note;
use super::{PluginApi, migrations};

/// The result of one part, from which its response is built.
enum AdmittedPart {
    /// The cluster already is as requested.
    NothingToDo,
    Operation {
        id: OperationId,
        /// What the user has to do after the operation; may be empty.
        note: String,
    },
}

/// Adds to the response of each part its own warnings.
pub(super) fn add_warnings(responses: &mut [v1::OperationAccepted], warnings: Vec<Vec<String>>) {
    for (response, own) in responses.iter_mut().zip(warnings) {
        response.warnings.extend(own);
    }
}

impl PluginApi {
    pub async fn begin_installs(
        &self,
        request: v1::InstallBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
        self.member.confirm_leadership().await?;
        let batch = validate_batch(&request.request_id, request.installs.len())?;
        let parts: Vec<_> = request
            .installs
            .into_iter()
            .map(|install| v1::InstallRequest {
                request_id: request::derive_request_id(&batch, &install.group, &install.plugin),
                dry_run: request.dry_run,
                rehearse: request.rehearse,
                ..install
            })
            .collect();
        let mut decisions = self.member.view(|sources| {
            decide_parts(
                &parts,
                |part| &part.plugin,
                |part| kctl_admission::install(sources, part),
            )
        })?;
        let mut warnings = Vec::new();
        for (decision, part) in decisions.iter_mut().zip(&parts) {
            let mut of_part =
                migrations::plan_install(&self.member, &self.artifacts, decision, part).await?;
            of_part.extend(
                self.member
                    .view(|sources| declared::list_warnings(sources, part, decision)),
            );
            warnings.push(of_part);
        }
        // Releases may fail only in combination, so a dry run rehearses all parts on one node.
        self.member
            .view(|sources| kctl_admission::gather_dry_runs(sources, &mut decisions));
        let only_plans = request.dry_run && !request.rehearse;
        if only_plans && let Some(start) = build_start(&batch, &decisions) {
            self.try_after_uploads(&parts, start).await?;
        }
        let mut accepted = self.start_batch(batch, decisions, only_plans).await?;
        add_warnings(&mut accepted.operations, warnings);
        Ok(accepted)
    }

    pub async fn begin_removals(
        &self,
        request: v1::RemoveBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
        self.member.confirm_leadership().await?;
        let batch = validate_batch(&request.request_id, request.removals.len())?;
        let parts: Vec<_> = request
            .removals
            .into_iter()
            .map(|removal| v1::RemoveRequest {
                request_id: request::derive_request_id(&batch, &removal.group, &removal.plugin),
                dry_run: request.dry_run,
                ..removal
            })
            .collect();
        let decisions = self.member.view(|sources| {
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
    pub(super) async fn start_batch(
        &self,
        batch: String,
        decisions: Vec<Decision>,
        only_plans: bool,
    ) -> Result<v1::BatchAccepted, Fault> {
        let is_retry = decisions
            .iter()
            .any(|decision| matches!(decision, Decision::Known(_)));
        let (parts, new_operations) = self.admit_parts(&batch, decisions).await;
        if !new_operations.is_empty() {
            // A true retry has no new operations, because all parts of a batch start together.
            if is_retry {
                return Err(batch_id_reused(&batch));
            }
            self.propose_batch(new_operations.clone(), only_plans)
                .await?;
        }

        let dry_run_plans = if only_plans {
            new_operations
        } else {
            Vec::new()
        };
        let mut responses = Vec::new();
        for part in parts {
            responses.push(self.build_part_response(part, &dry_run_plans)?);
        }
        Ok(v1::BatchAccepted {
            batch,
            operations: responses,
        })
    }

    /// Returns one part for each decision, and the operations that have yet to start.
    async fn admit_parts(
        &self,
        batch: &str,
        decisions: Vec<Decision>,
    ) -> (Vec<AdmittedPart>, Vec<Operation>) {
        let mut parts = Vec::new();
        let mut new_operations = Vec::new();
        for decision in decisions {
            match decision {
                Decision::Satisfied => parts.push(AdmittedPart::NothingToDo),
                // An earlier request with the same id has started this operation.
                Decision::Known(id) => {
                    let note = String::new();
                    parts.push(AdmittedPart::Operation { id, note });
                }
                Decision::Start(mut operation) => {
                    operation.batch = Some(batch.to_owned());
                    let id = operation.id.clone();
                    let note = write_note(&self.member, &self.artifacts, &operation).await;
                    parts.push(AdmittedPart::Operation { id, note });
                    new_operations.push(*operation);
                }
            }
        }
        (parts, new_operations)
    }

    async fn propose_batch(
        &self,
        operations: Vec<Operation>,
        only_plans: bool,
    ) -> Result<(), Fault> {
        // A dry run uploads no release. Skip the state machine, which would reject an unknown one.
        let are_uploaded =
            |state: &ClusterState| operations.iter().all(|plan| is_uploaded(state, plan));
        if only_plans && !self.member.with_state(are_uploaded) {
            return Ok(());
        }
        self.member
            .propose_or_dry_run(vec![Command::StartBatch { operations }], only_plans, |_| ())
            .await
    }

    /// Describes the part's operation, which is either among `dry_run_plans` or in the state.
    fn build_part_response(
        &self,
        part: AdmittedPart,
        dry_run_plans: &[Operation],
    ) -> Result<v1::OperationAccepted, Fault> {
        let AdmittedPart::Operation { id, note } = part else {
            // A response without an operation tells the client that there is nothing to do.
            return Ok(v1::OperationAccepted::default());
        };
        let plan = dry_run_plans.iter().find(|plan| plan.id == id);
        self.member.view(|sources| match plan {
            Some(plan) => Ok(planned_response(sources, plan, note)),
            None => started_response(sources, &id, note),
        })
    }
}
