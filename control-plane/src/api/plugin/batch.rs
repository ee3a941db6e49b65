//! Batches: requests for several plugins, whose operations start together or not at all.
//!
//! Admission validates the part for each plugin like a single request, and decides
//! whether it needs an operation. One command then starts the operations of all parts.
//!
//! A dry run usually only plans. With `rehearse`, a node also tries the releases with test
//! requests. That takes real operations, although they install nothing.

use kctl_admission::batch::{build_start, decide_parts, validate_batch};
use kctl_admission::{Decision, request};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::batch::batch_id_reused;

use super::PluginApi;
use super::follow_up::write_note;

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
            warnings.push(self.check_install(decision, part).await?);
        }
        // Releases may fail only in combination, so a dry run rehearses all parts on one node.
        self.member
            .view(|sources| kctl_admission::gather_dry_runs(sources, &mut decisions));
        let only_plans = request.dry_run && !request.rehearse;
        if only_plans && let Some(start) = build_start(&batch, &mut decisions) {
            self.check_with_described_releases(&parts, start).await?;
        }
        let mut accepted = self.start_batch(batch, decisions, only_plans).await?;
        add_warnings(&mut accepted.operations, warnings);
        Ok(accepted)
    }

    pub async fn begin_removals(
        &self,
        request: v1::RemoveBatchRequest,
    ) -> Result<v1::BatchAccepted, Fault> {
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
        mut decisions: Vec<Decision>,
        only_plans: bool,
    ) -> Result<v1::BatchAccepted, Fault> {
        let start = build_start(&batch, &mut decisions);
        // A note says what the user has to do after the operation.
        let mut notes = Vec::new();
        for decision in &decisions {
            notes.push(match decision.new_operation() {
                Some(operation) => write_note(&self.member, &self.artifacts, operation).await,
                None => String::new(),
            });
        }
        if let Some(start) = start {
            // All parts of a batch start together. So if some are new and others have started
            // before, this is no retry: another batch has used the id.
            if decisions
                .iter()
                .any(|part| matches!(part, Decision::Known(_)))
            {
                return Err(batch_id_reused(&batch));
            }
            if only_plans {
                self.check_with_stored_releases(&decisions, start).await?;
            } else {
                self.member.propose(start).await?;
            }
        }

        let mut operations = Vec::new();
        for (decision, note) in decisions.iter().zip(notes) {
            operations.push(self.respond(decision, note, only_plans)?);
        }
        Ok(v1::BatchAccepted { batch, operations })
    }
}
