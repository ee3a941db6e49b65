//! The gRPC service for plugins: install, remove, pin, and reads.
//!
//! For a change, [`kctl_admission`] decides and this service starts the operation. The response
//! does not wait for the rollout.

mod batch;
pub(super) mod follow_up;
mod migrations;
pub mod prune;
pub(super) mod references;
mod start;
mod undo;

use std::sync::Arc;

use kctl_admission::{Decision, hybrid, request};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::plugin_service_server::PluginService;
use kctl_state::state::rejections::not_installed;
use kctl_storage::artifacts::Artifacts;
use kctl_views::ViewSources;
use tonic::{Request, Response, Status};

use super::LocalMember;

#[derive(Clone)]
pub struct PluginApi {
    pub member: Arc<LocalMember>,
    pub artifacts: Artifacts,
}

impl PluginService for PluginApi {
    async fn install(
        &self,
        request: Request<v1::InstallRequest>,
    ) -> Result<Response<v1::OperationAccepted>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        self.member
            .ensure_may_begin(&request.group, &request.request_id)?;
        Ok(Response::new(self.begin_install(&request).await?))
    }

    async fn install_batch(
        &self,
        request: Request<v1::InstallBatchRequest>,
    ) -> Result<Response<v1::BatchAccepted>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        for install in &request.installs {
            self.member
                .ensure_may_begin(&install.group, &request.request_id)?;
        }
        Ok(Response::new(self.begin_installs(request).await?))
    }

    async fn remove_batch(
        &self,
        request: Request<v1::RemoveBatchRequest>,
    ) -> Result<Response<v1::BatchAccepted>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        for removal in &request.removals {
            self.member
                .ensure_may_begin(&removal.group, &request.request_id)?;
        }
        Ok(Response::new(self.begin_removals(request).await?))
    }

    async fn releases(
        &self,
        request: Request<v1::ReleasesRequest>,
    ) -> Result<Response<v1::ReleasesResponse>, Status> {
        self.member.confirm_leadership().await?;
        let plugin = request::parse_plugin(&request.into_inner().name)?;
        Ok(Response::new(v1::ReleasesResponse {
            releases: self
                .member
                .with_state(|state| kctl_views::releases(state, &plugin)),
        }))
    }

    async fn prune(
        &self,
        request: Request<v1::PruneRequest>,
    ) -> Result<Response<v1::PruneResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let response = prune::prune_releases(&self.member, &self.artifacts, &request).await?;
        Ok(Response::new(response))
    }

    async fn pin(
        &self,
        request: Request<v1::PinRequest>,
    ) -> Result<Response<v1::PluginView>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let command = self
            .member
            .view(|sources| kctl_admission::pin(sources.state, &request))?;
        let view = self
            .member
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
        let request = self.member.accept_as_leader(request).await?;
        self.member
            .ensure_may_begin(&request.group, &request.request_id)?;
        let decision = self
            .member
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
        let request = self.member.accept_as_leader(request).await?;
        let operation =
            self.member
                .view(|sources| match kctl_admission::remove(sources, &request)? {
                    Decision::Start(operation) => Ok(*operation),
                    Decision::Known(id) => sources.state.operation(&id).cloned(),
                    Decision::Satisfied => {
                        Err(Fault::new(Code::INTERNAL, "a removal cannot be satisfied"))
                    }
                })?;
        self.member
            .view(|sources| hybrid::ensure_can_detach(&sources, &operation))?;
        let preview = references::preview_removal(&self.member, &operation).await;
        Ok(Response::new(preview))
    }

    async fn list(
        &self,
        request: Request<v1::ListPluginsRequest>,
    ) -> Result<Response<v1::ListPluginsResponse>, Status> {
        let group = self.member.accept_as_leader(request).await?.group;
        let mut plugins = self.member.view(|sources| sources.plugins());
        let wants_all_groups = group.is_empty();
        plugins.retain(|p| wants_all_groups || p.group == group);
        Ok(Response::new(v1::ListPluginsResponse { plugins }))
    }

    async fn get(
        &self,
        request: Request<v1::GetPluginRequest>,
    ) -> Result<Response<v1::PluginView>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.member.view(|sources| {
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
