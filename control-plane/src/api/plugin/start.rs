//! Starts the operation of a single request, or tries it in a dry run.

use kctl_admission::release::{fit_to_level, is_uploaded};
use kctl_admission::{Decision, declared, hybrid};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_state::state::Command;
use kctl_state::state::command::Event;
use kctl_state::state::operation::Operation;
use kctl_views::accepted::{planned_response, started_response};

use super::follow_up::write_note;
use super::{PluginApi, migrations, references};

impl PluginApi {
    pub async fn begin_install(
        &self,
        request: &v1::InstallRequest,
    ) -> Result<v1::OperationAccepted, Fault> {
        let mut decision = self
            .member
            .view(|sources| kctl_admission::install(sources, request))?;
        let mut warnings =
            migrations::plan_install(&self.member, &self.artifacts, &mut decision, request).await?;
        warnings.extend(
            self.member
                .view(|sources| declared::list_warnings(sources, request, &decision)),
        );

        // A rehearsal sends test requests through the release on a node. That needs a real
        // operation even in a dry run, though it installs nothing.
        let only_plans = request.dry_run && !request.rehearse;
        if only_plans && let Decision::Start(operation) = &decision {
            let start = Command::StartOperation {
                operation: operation.clone(),
            };
            self.try_after_uploads(std::slice::from_ref(request), start)
                .await?;
        }
        let mut accepted = self.execute_decision(decision, only_plans).await?;
        accepted.warnings.extend(warnings);
        Ok(accepted)
    }

    /// Tries `start` after the uploads that the dry runs in `requests` leave out. Does nothing
    /// unless each of them declares its release.
    pub(super) async fn try_after_uploads(
        &self,
        requests: &[v1::InstallRequest],
        start: Command,
    ) -> Result<(), Fault> {
        let level = self.member.with_state(|state| state.level());
        let mut commands = Vec::new();
        for request in requests {
            let Some(mut release) = declared::read_release(request)? else {
                return Ok(());
            };
            fit_to_level(&mut release, level)?;
            commands.push(Command::RegisterRelease { release });
        }
        commands.push(start);
        self.member.dry_run(commands, |_| ()).await
    }

    pub(super) async fn execute_decision(
        &self,
        decision: Decision,
        dry_run: bool,
    ) -> Result<v1::OperationAccepted, Fault> {
        match decision {
            // The cluster is in the requested state already, so the response has no operation.
            Decision::Satisfied => Ok(v1::OperationAccepted::default()),
            // The client has repeated a request that started this operation.
            Decision::Known(id) => {
                let no_note = String::new();
                self.member
                    .view(|sources| started_response(sources, &id, no_note))
            }
            Decision::Start(operation) if dry_run => self.dry_run_operation(operation).await,
            Decision::Start(operation) => self.start_operation(operation).await,
        }
    }

    async fn dry_run_operation(
        &self,
        operation: Box<Operation>,
    ) -> Result<v1::OperationAccepted, Fault> {
        if self
            .member
            .with_state(|state| is_uploaded(state, &operation))
        {
            let command = Command::StartOperation {
                operation: operation.clone(),
            };
            // Only a rejection matters, so nothing is read from the resulting state.
            self.member.dry_run(vec![command], |_| ()).await?;
        }

        let note = write_note(&self.member, &self.artifacts, &operation).await;
        Ok(self
            .member
            .view(|sources| planned_response(sources, &operation, note)))
    }

    async fn start_operation(
        &self,
        operation: Box<Operation>,
    ) -> Result<v1::OperationAccepted, Fault> {
        let note = write_note(&self.member, &self.artifacts, &operation).await;
        let proposed_id = operation.id.clone();
        let events = self
            .member
            .propose(Command::StartOperation { operation })
            .await?;
        // If the state machine recognizes a retry, the event has the id from the first try.
        let started_id = events.into_iter().find_map(|event| match event {
            Event::OperationStarted { operation } => Some(operation),
            _ => None,
        });
        let id = started_id.unwrap_or(proposed_id);
        self.member
            .view(|sources| started_response(sources, &id, note))
    }

    /// Rejects a removal that could not delete (*detach*) the plugin's configurations in Kong. In a
    /// dry run, also returns the preview of what the removal would delete.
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
        Ok(if dry_run {
            Some(references::preview_removal(&self.member, operation).await)
        } else {
            None
        })
    }
}
