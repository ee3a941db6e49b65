//! The gRPC service for plugins: install, remove, undo, pin, and reads.
//!
//! For a change, [`kctl_admission`] decides and this service starts the operation. The response
//! does not wait for the rollout.

mod batch;
mod migrations;
mod prune;
pub(super) mod references;
mod tables;
mod undo;

use kctl_admission::change::advise_revert_of_commit;
use kctl_admission::follow_up::remaining_steps_note;
use kctl_admission::release::is_uploaded;
use kctl_admission::{Decision, declared, hybrid};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::plugin_service_server::PluginService;
use kctl_state::state::command::{Command, Event};
use kctl_state::state::operation::Operation;
use kctl_state::state::rejections::not_installed;
use kctl_views::ViewSources;
use kctl_views::accepted::{planned_response, started_response};
use tonic::{Request, Response, Status};

use super::{Api, request};

impl Api {
    pub(super) async fn begin_install(
        &self,
        request: &v1::InstallRequest,
    ) -> Result<v1::OperationAccepted, Fault> {
        let mut decision = self
            .publisher
            .view(|sources| kctl_admission::install(sources, request))?;
        let mut warnings = self.plan_install_migrations(&mut decision, request).await?;
        warnings.extend(
            self.publisher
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
                self.publisher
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
            .consensus
            .with_state(|state| is_uploaded(state, &operation))
        {
            let command = Command::StartOperation {
                operation: operation.clone(),
            };
            // Only a rejection matters, so nothing is read from the resulting state.
            self.dry_run(vec![command], |_| ()).await?;
        }

        let note = self.follow_up_note(&operation).await;
        Ok(self
            .publisher
            .view(|sources| planned_response(sources, &operation, note)))
    }

    async fn start_operation(
        &self,
        operation: Box<Operation>,
    ) -> Result<v1::OperationAccepted, Fault> {
        let note = self.follow_up_note(&operation).await;
        let proposed_id = operation.id.clone();
        let events = self.propose(Command::StartOperation { operation }).await?;
        // If the state machine recognizes a retry, the event has the id from the first try.
        let started_id = events.into_iter().find_map(|event| match event {
            Event::OperationStarted { operation } => Some(operation),
            _ => None,
        });
        let id = started_id.unwrap_or(proposed_id);
        self.publisher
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
        self.publisher
            .view(|sources| hybrid::ensure_can_detach(&sources, operation))?;
        Ok(if dry_run {
            Some(self.preview_removal(operation).await)
        } else {
            None
        })
    }

    /// What the user has to do after the operation has succeeded.
    pub(super) async fn follow_up_note(&self, operation: &Operation) -> String {
        if operation.policy.rehearsal_only {
            return String::new();
        }
        let steps = self
            .publisher
            .view(|sources| remaining_steps_note(sources, operation));
        steps + &self.leftover_tables_note(operation).await
    }
}

impl PluginService for Api {
    async fn install(
        &self,
        request: Request<v1::InstallRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(self.begin_install(&request).await?))
    }

    async fn install_batch(
        &self,
        request: Request<v1::InstallBatchRequest>,
    ) -> Result<Response<v1::BatchAccepted>, Status> {
        Ok(Response::new(
            self.begin_installs(request.into_inner()).await?,
        ))
    }

    async fn remove_batch(
        &self,
        request: Request<v1::RemoveBatchRequest>,
    ) -> Result<Response<v1::BatchAccepted>, Status> {
        Ok(Response::new(
            self.begin_removals(request.into_inner()).await?,
        ))
    }

    async fn undo(
        &self,
        request: Request<v1::UndoRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let request = self.accept_as_leader(request).await?;
        let (decision, mut warnings) = self.decide_undo(&request).await?;
        if let Decision::Start(undo) = &decision {
            warnings.extend(self.consensus.with_state(|state| {
                let group = state.groups.get(&undo.group)?;
                let undone = group.history.get(&undo.plugin)?.last()?;
                advise_revert_of_commit(group.change_of_operation(&undone.operation)?)
            }));
        }
        let mut accepted = self.execute_decision(decision, request.dry_run).await?;
        accepted.warnings.extend(warnings);
        Ok(Response::new(accepted))
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        let plugin = request::parse_plugin(&request.name)?;
        let group = request::parse_group(&request.group)?;
        let revisions = self
            .publisher
            .view(|sources| sources.history(&group, &plugin));
        if revisions.is_empty() {
            let message = format!("group {group} has no history of {plugin}");
            return Err(Fault::new(Code::PLUGIN_NOT_INSTALLED, message)
                .hint("kctl plugin list")
                .into());
        }
        Ok(Response::new(v1::HistoryResponse { revisions }))
    }

    async fn releases(
        &self,
        request: Request<v1::ReleasesRequest>,
    ) -> Result<Response<v1::ReleasesResponse>, Status> {
        self.confirm_leadership().await?;
        let plugin = request::parse_plugin(&request.into_inner().name)?;
        Ok(Response::new(v1::ReleasesResponse {
            releases: self.publisher.view(|sources| sources.releases(&plugin)),
        }))
    }

    async fn prune(
        &self,
        request: Request<v1::PruneRequest>,
    ) -> Result<Response<v1::PruneResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(self.prune_releases(&request).await?))
    }

    async fn pin(
        &self,
        request: Request<v1::PinRequest>,
    ) -> Result<Response<v1::PluginView>, Status> {
        let request = self.accept_as_leader(request).await?;
        let command = self
            .publisher
            .view(|sources| kctl_admission::pin(sources.state, &request))?;
        let view = self
            .propose_or_dry_run(vec![command], request.dry_run, |sources| {
                plugin_view(sources, &request.group, &request.name)
            })
            .await?;
        Ok(Response::new(view?))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let request = self.accept_as_leader(request).await?;
        let decision = self
            .publisher
            .view(|sources| kctl_admission::remove(sources, &request))?;
        let preview = self.check_removal(&decision, request.dry_run).await?;
        Ok(Response::new(v1::OperationAccepted {
            preview,
            ..self.execute_decision(decision, request.dry_run).await?
        }))
    }

    async fn preview_remove(
        &self,
        request: Request<v1::RemoveRequest>,
    ) -> Result<Response<v1::RemovePreview>, Status> {
        let request = self.accept_as_leader(request).await?;
        let operation =
            self.publisher
                .view(|sources| match kctl_admission::remove(sources, &request)? {
                    Decision::Start(operation) => Ok(*operation),
                    Decision::Known(id) => sources.state.operation(&id).cloned(),
                    Decision::Satisfied => {
                        Err(Fault::new(Code::INTERNAL, "a removal cannot be satisfied"))
                    }
                })?;
        self.publisher
            .view(|sources| hybrid::ensure_can_detach(&sources, &operation))?;
        Ok(Response::new(self.preview_removal(&operation).await))
    }

    async fn list(
        &self,
        request: Request<v1::ListPluginsRequest>,
    ) -> Result<Response<v1::ListPluginsResponse>, Status> {
        let group = self.accept_as_leader(request).await?.group;
        let mut plugins = self.publisher.view(|sources| sources.plugins());
        let wants_all_groups = group.is_empty();
        plugins.retain(|p| wants_all_groups || p.group == group);
        Ok(Response::new(v1::ListPluginsResponse { plugins }))
    }

    async fn get(
        &self,
        request: Request<v1::GetPluginRequest>,
    ) -> Result<Response<v1::PluginView>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(self.publisher.view(|sources| {
            plugin_view(sources, &request.group, &request.name)
        })?))
    }
}

fn plugin_view(sources: ViewSources<'_>, group: &str, name: &str) -> Result<v1::PluginView, Fault> {
    let group = request::parse_group(group)?;
    let name = request::parse_plugin(name)?;
    let plugin = sources
        .state
        .plugin(&group, &name)
        .ok_or_else(|| not_installed(&name, &group))?;
    Ok(sources.plugin(&group, &name, plugin))
}
