//! The plugin service.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::{self, plugin_service_server::PluginService};
use kctl_shared::spec::Runtime;
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::admission::{self, Decision, hybrid};
use crate::state::command::{Command, Event};
use crate::state::is_signed;
use crate::state::operation::Operation;
use crate::state::rejections::not_installed;
use crate::views::ViewSources;

impl Api {
    async fn act(&self, decision: Decision, dry_run: bool) -> Result<v1::OperationAccepted, Fault> {
        let mut note = String::new();
        let id = match decision {
            Decision::Satisfied => {
                return Ok(v1::OperationAccepted::default());
            }
            Decision::Known(id) => id,
            Decision::Start(operation) if dry_run => {
                // A dry run uploads neither a release nor its signature. Without them, the operation cannot be tried out.
                let Operation {
                    group,
                    plugin,
                    release,
                    ..
                } = &*operation;
                let is_there = |s: ViewSources<'_>| {
                    s.state.releases.contains_key(release)
                        && is_signed(s.state, group, plugin, release, "").is_ok()
                };
                if self.publisher.view(is_there) {
                    self.dry_run(
                        vec![Command::StartOperation {
                            operation: operation.clone(),
                        }],
                        |_| (),
                    )
                    .await?;
                }

                let note = self.note(&operation).await;
                return Ok(self
                    .publisher
                    .view(|s| accepted(s, &operation, false, note)));
            }
            Decision::Start(operation) => {
                note = self.note(&operation).await;
                let wanted = operation.id.clone();
                let events = self.propose(Command::StartOperation { operation }).await?;
                let started = events.into_iter().find_map(|e| match e {
                    Event::OperationStarted { operation } => Some(operation),
                    _ => None,
                });
                started.unwrap_or(wanted)
            }
        };

        self.publisher
            .view(|s| Ok(accepted(s, s.state.operation(&id)?, true, note)))
    }

    /// Rejects a removal that could not detach the plugin. Returns the preview of a dry run.
    pub(super) async fn check_removal(
        &self,
        decision: &Decision,
        dry_run: bool,
    ) -> Result<Option<v1::RemovePreview>, Fault> {
        let Decision::Start(operation) = decision else {
            return Ok(None);
        };
        self.publisher.view(|s| hybrid::can_detach(&s, operation))?;
        Ok(if dry_run {
            Some(self.preview(operation).await)
        } else {
            None
        })
    }

    /// What the user has to do after the operation has succeeded.
    pub(super) async fn note(&self, operation: &Operation) -> String {
        self.left_to_do(operation) + &self.left_in_database(operation).await
    }
}

#[tonic::async_trait]
impl PluginService for Api {
    async fn install(
        &self,
        r: Request<v1::InstallRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let r = self.on_leader(r).await?;
        let decision = self.publisher.view(|s| admission::install(s, &r))?;
        let warning = match &decision {
            Decision::Start(plan) if !r.architectures.is_empty() => {
                self.publisher.view(|s| s.skipping_nodes(plan, Runtime::Go))
            }
            _ => None,
        };

        // The plan of a dry run does not know the runtime of a release that is not uploaded.
        let mut accepted = self.act(decision, r.dry_run).await?;
        accepted
            .warnings
            .extend(warning.filter(|warning| !accepted.warnings.contains(warning)));
        Ok(Response::new(accepted))
    }

    async fn install_batch(
        &self,
        r: Request<v1::InstallBatchRequest>,
    ) -> Result<Response<v1::BatchAccepted>, Status> {
        Ok(Response::new(self.begin_installs(r.into_inner()).await?))
    }

    async fn remove_batch(
        &self,
        r: Request<v1::RemoveBatchRequest>,
    ) -> Result<Response<v1::BatchAccepted>, Status> {
        Ok(Response::new(self.begin_removals(r.into_inner()).await?))
    }

    async fn undo(
        &self,
        r: Request<v1::UndoRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let r = self.on_leader(r).await?;
        let decision = self.decide_undo(&r).await?;
        Ok(Response::new(self.act(decision, r.dry_run).await?))
    }

    async fn history(
        &self,
        r: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        let r = self.on_leader(r).await?;
        let plugin = request::plugin(&r.name)?;
        let group = request::group(&r.group)?;
        let revisions = self.publisher.view(|s| s.history(&group, &plugin));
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
        r: Request<v1::ReleasesRequest>,
    ) -> Result<Response<v1::ReleasesResponse>, Status> {
        self.as_leader().await?;
        let plugin = request::plugin(&r.into_inner().name)?;
        Ok(Response::new(v1::ReleasesResponse {
            releases: self.publisher.view(|s| s.releases(&plugin)),
        }))
    }

    async fn pin(&self, r: Request<v1::PinRequest>) -> Result<Response<v1::PluginView>, Status> {
        let r = self.on_leader(r).await?;
        let command = self.publisher.view(|s| admission::pin(s.state, &r))?;
        let view = self
            .propose_or_try(vec![command], r.dry_run, |s| {
                plugin_view(s, &r.group, &r.name)
            })
            .await?;
        Ok(Response::new(view?))
    }

    async fn remove(
        &self,
        r: Request<v1::RemoveRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let r = self.on_leader(r).await?;
        let decision = self.publisher.view(|s| admission::remove(s, &r))?;
        let preview = self.check_removal(&decision, r.dry_run).await?;
        Ok(Response::new(v1::OperationAccepted {
            preview,
            ..self.act(decision, r.dry_run).await?
        }))
    }

    async fn preview_remove(
        &self,
        r: Request<v1::RemoveRequest>,
    ) -> Result<Response<v1::RemovePreview>, Status> {
        let r = self.on_leader(r).await?;
        let operation = self.publisher.view(|s| match admission::remove(s, &r)? {
            Decision::Start(operation) => Ok(*operation),
            Decision::Known(id) => s.state.operation(&id).cloned(),
            Decision::Satisfied => Err(Fault::new(Code::INTERNAL, "a removal cannot be satisfied")),
        })?;
        self.publisher
            .view(|s| hybrid::can_detach(&s, &operation))?;
        Ok(Response::new(self.preview(&operation).await))
    }

    async fn list(
        &self,
        r: Request<v1::ListPluginsRequest>,
    ) -> Result<Response<v1::ListPluginsResponse>, Status> {
        let group = self.on_leader(r).await?.group;
        let mut plugins = self.publisher.view(|s| s.plugins());
        plugins.retain(|p| group.is_empty() || p.group == group);
        Ok(Response::new(v1::ListPluginsResponse { plugins }))
    }

    async fn get(
        &self,
        r: Request<v1::GetPluginRequest>,
    ) -> Result<Response<v1::PluginView>, Status> {
        let r = self.on_leader(r).await?;
        Ok(Response::new(
            self.publisher.view(|s| plugin_view(s, &r.group, &r.name))?,
        ))
    }
}

/// The answer to a request for an operation. One that has not `started` is only a plan, and has no id.
pub(super) fn accepted(
    s: ViewSources<'_>,
    operation: &Operation,
    started: bool,
    note: String,
) -> v1::OperationAccepted {
    let mut view = s.operation(operation);
    if !started {
        view.id.clear();
    }
    v1::OperationAccepted {
        operation: Some(view),
        started,
        preview: None,
        note,
        warnings: s.warnings(operation),
    }
}

fn plugin_view(s: ViewSources<'_>, group: &str, name: &str) -> Result<v1::PluginView, Fault> {
    let group = request::group(group)?;
    let name = request::plugin(name)?;
    let plugin = s
        .state
        .plugin(&group, &name)
        .ok_or_else(|| not_installed(&name, &group))?;
    Ok(s.plugin(&group, &name, plugin))
}
