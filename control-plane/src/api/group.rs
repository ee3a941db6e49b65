//! The gRPC service for groups and their settings.

use std::sync::Arc;

use kctl_admission::group::parse_changes;
use kctl_admission::request;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::group_service_server::GroupService;
use kctl_state::state::Command;
use kctl_state::state::access::Role;
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;
use tonic::{Request, Response, Status};

use super::LocalMember;
use super::comparisons::Comparisons;
use crate::access::ensure_role;

pub struct GroupApi {
    pub member: Arc<LocalMember>,
    pub comparisons: Comparisons,
}

impl GroupService for GroupApi {
    async fn list(
        &self,
        _: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        self.member.confirm_leadership().await?;
        Ok(Response::new(v1::ListGroupsResponse {
            groups: self.member.view(|sources| sources.groups()),
        }))
    }

    async fn set(
        &self,
        request: Request<v1::SetGroupRequest>,
    ) -> Result<Response<v1::GroupView>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let group = request::parse_group(&request.group)?;
        let reason = request::parse_reason(&request.reason)?;
        let ensure_admin = || ensure_role(Role::Admin, "changing who may sign plugins");
        let changes = parse_changes(&request, ensure_admin)?;

        let find_group = |sources: ViewSources<'_>| sources.group(&group);
        // Fail on an unknown group before asking its agents.
        if self.member.view(find_group).is_none() {
            return Err(unknown_group(&group).into());
        }
        self.comparisons
            .check_secret_fields(&group, &request.secret_fields)
            .await?;
        // `own_config` lets kctl edit the nodes' declarative files. A Kong that gets its
        // configuration through `POST /config` has no such file.
        if request.own_config == Some(true) {
            self.member.view(|sources| {
                kctl_admission::configs::ensure_not_data_planes(sources, &group)?;
                kctl_admission::configs::ensure_not_posted(sources, &group)
            })?;
        }

        let commands = changes
            .into_iter()
            .map(|change| Command::ChangeGroup {
                group: group.clone(),
                change,
                reason: reason.clone(),
            })
            .collect();
        let view_after_change = self
            .member
            .propose_or_dry_run(commands, request.dry_run, find_group)
            .await?
            .ok_or_else(|| unknown_group(&group))?;
        Ok(Response::new(view_after_change))
    }
}
