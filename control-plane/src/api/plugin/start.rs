//! Starts the operation of a single request, or only plans it in a dry run.
//!
//! A dry run applies the start command to a copy of the state, which rejects an unknown release.
//! But a dry run uploads nothing. So it is checked with the release that the request describes, and
//! with the release that the cluster stores. Each check is skipped if its release is missing.

use kctl_admission::release::is_uploaded;
use kctl_admission::{Decision, declared, hybrid};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::Command;
use kctl_state::state::command::Event;
use kctl_views::accepted::{planned_response, started_response};

use super::follow_up::write_note;
use super::{PluginApi, references};

impl PluginApi {
    pub async fn begin_install(
        &self,
        request: &v1::InstallRequest,
    ) -> Result<v1::OperationAccepted, Fault> {
        let mut decision = self
            .member
            .view(|sources| kctl_admission::install(sources, request))?;
        let warnings = self.check_install(&mut decision, request).await?;

        // A rehearsal sends test requests through the release on a node. That needs a real
        // operation even in a dry run, though it installs nothing.
        let only_plans = request.dry_run && !request.rehearse;
        if only_plans && let Decision::Start(operation) = &decision {
            let start = Command::StartOperation {
                operation: operation.clone(),
            };
            self.check_with_described_releases(std::slice::from_ref(request), start)
                .await?;
        }
        let mut accepted = self.execute_decision(decision, only_plans).await?;
        accepted.warnings.extend(warnings);
        Ok(accepted)
    }

    /// Dry-runs `start` as if the releases that `requests` describe had been uploaded.
    pub(super) async fn check_with_described_releases(
        &self,
        requests: &[v1::InstallRequest],
        start: Command,
    ) -> Result<(), Fault> {
        let mut commands = Vec::new();
        for request in requests {
            let Some(release) = declared::read_release(request)? else {
                return Ok(());
            };
            commands.push(Command::RegisterRelease { release });
        }
        commands.push(start);
        self.member.dry_run(commands, |_| ()).await
    }

    /// Starts the decided operation, if there is a new one. With `only_plans`, just checks it.
    pub(super) async fn execute_decision(
        &self,
        decision: Decision,
        only_plans: bool,
    ) -> Result<v1::OperationAccepted, Fault> {
        let Decision::Start(operation) = &decision else {
            let no_note = String::new();
            return self.respond(&decision, no_note, only_plans);
        };
        let start = Command::StartOperation {
            operation: operation.clone(),
        };
        if only_plans {
            // The dry run checks the caller's group, so it precedes the note, which reads the disk.
            self.check_with_stored_releases(std::slice::from_ref(&decision), start)
                .await?;
            let note = write_note(&self.member, &self.artifacts, operation).await;
            return self.respond(&decision, note, only_plans);
        }

        let note = write_note(&self.member, &self.artifacts, operation).await;
        let events = self.member.propose(start).await?;
        // If the state machine recognizes a retry, the event has the id from the first try.
        let started_id = events.iter().find_map(|event| match event {
            Event::OperationStarted { operation } => Some(operation),
            _ => None,
        });
        let id = started_id.unwrap_or(&operation.id);
        self.member
            .view(|sources| started_response(sources, id, note))
    }

    /// Dry-runs `start`, if the cluster stores the releases of all new operations.
    pub(super) async fn check_with_stored_releases(
        &self,
        decisions: &[Decision],
        start: Command,
    ) -> Result<(), Fault> {
        let mut plans = decisions.iter().filter_map(Decision::new_operation);
        if self
            .member
            .with_state(|state| plans.all(|plan| is_uploaded(state, plan)))
        {
            self.member.dry_run(vec![start], |_| ()).await?;
        }
        Ok(())
    }

    /// Builds the response to a decision. `note` says what the user has to do afterwards.
    pub(super) fn respond(
        &self,
        decision: &Decision,
        note: String,
        only_plans: bool,
    ) -> Result<v1::OperationAccepted, Fault> {
        self.member.view(|sources| match decision {
            // A response without an operation tells the client that there is nothing to do.
            Decision::Satisfied => Ok(v1::OperationAccepted::default()),
            Decision::Known(id) => started_response(sources, id, note),
            Decision::Start(plan) if only_plans => Ok(planned_response(sources, plan, note)),
            Decision::Start(operation) => started_response(sources, &operation.id, note),
        })
    }

    /// Rejects a removal that could not delete the plugin's configurations in Kong. In a dry run,
    /// also returns the preview of what the removal would delete.
    pub(super) async fn check_removal(
        &self,
        decision: &Decision,
        dry_run: bool,
    ) -> Result<Option<v1::RemovePreview>, Fault> {
        let Decision::Start(operation) = decision else {
            return Ok(None);
        };
        self.member
            .view(|sources| hybrid::ensure_can_detach(&sources, operation))?;
        if !dry_run {
            return Ok(None);
        }
        let preview = references::preview_removal(&self.member, operation).await;
        Ok(Some(preview))
    }
}
