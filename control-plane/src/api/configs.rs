//! The gRPC service for plugin configurations.
//!
//! The configurations that kctl manages in a group form a *set*. Each change puts a new set into
//! the [`store`], and commits a numbered revision that refers to it. The store also has the
//! [`edits`] of each revision, and finds those that were undone for their [`harm`].
//!
//! [`compare`] has an agent compare a request with Kong, [`rehearse`] tries it on test requests,
//! and [`apply`] turns the result into a revision. [`step`] and [`revert`] make those of a change
//! with several steps.

mod apply;
mod compare;
mod edits;
mod harm;
mod rehearse;
mod revert;
mod step;
pub mod store;

use std::sync::Arc;

use kctl_admission::assumptions::parse_assumptions;
use kctl_admission::configs::update::ConfigUpdate;
use kctl_admission::configs::{is_read_only, parse_change};
use kctl_admission::request;
use kctl_kong_config::exchange::{Assumptions, Listing};
use kctl_kong_config::message::parse_scope;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::config_service_server::ConfigService;
use kctl_state::state::access::Role;
use kctl_state::state::operation::TrafficCheck;
use kctl_views::configs::history_view;
use kctl_views::forecast::list_inherited;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use super::LocalMember;
use super::comparisons::Comparisons;
use crate::access::{ensure_group_allowed, ensure_role};
use rehearse::RecentRehearsals;
use store::RevisionStore;

pub struct ConfigApi {
    pub member: Arc<LocalMember>,
    pub revisions: RevisionStore,
    pub comparisons: Comparisons,
    pub rehearsals: Mutex<RecentRehearsals>,
}

impl ConfigService for ConfigApi {
    async fn compare(
        &self,
        request: Request<v1::ConfigsRequest>,
    ) -> Result<Response<v1::ConfigComparison>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let change = parse_change(&request)?;
        let group = parse_allowed_group(&request.group)?;
        let compared = self
            .compare_with_kong(group, change, Assumptions::default(), None)
            .await?;
        // By default, an apply watches the traffic for harm. Warn now if it could not see any.
        let view = self.comparison_view(&compared, TrafficCheck::Enforce);
        Ok(Response::new(view))
    }

    /// Compares with Kong as it will be after pending installs and after decK has run. The request
    /// brings the schemas, routes, services and consumers that these will add.
    async fn forecast(
        &self,
        request: Request<v1::ForecastRequest>,
    ) -> Result<Response<v1::ConfigForecast>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let configs = request.configs.unwrap_or_default();
        let group = parse_allowed_group(&configs.group)?;
        let assumptions = parse_assumptions(request.schemas, request.objects)?;
        let change = parse_change(&configs)?;
        let compared = self
            .compare_with_kong(group, change, assumptions, None)
            .await?;

        let group = &compared.group;
        let plugins_with_secret_fields = self.member.with_state(|state| {
            let secrets = &state.groups.get(group)?.configs.secrets;
            Some(secrets.keys().cloned().collect())
        });
        Ok(Response::new(v1::ConfigForecast {
            comparison: Some(self.comparison_view(&compared, TrafficCheck::Enforce)),
            with_secret_fields: plugins_with_secret_fields.unwrap_or_default(),
            // The routes, services and consumers of the request that Kong still lacks.
            awaited: compared.answer.forecast.awaited.clone(),
            // The configurations in Kong that the pending releases will start with.
            inherited: list_inherited(
                &compared.answer,
                configs.configs.len(),
                &compared.variable_fields,
            ),
            read_only: self.member.view(|sources| is_read_only(sources, group)),
        }))
    }

    async fn rehearse(
        &self,
        request: Request<v1::RehearseConfigsRequest>,
    ) -> Result<Response<v1::ConfigComparison>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        Ok(Response::new(self.rehearse_change(request).await?))
    }

    async fn apply(
        &self,
        request: Request<v1::ApplyConfigsRequest>,
    ) -> Result<Response<v1::ConfigsAccepted>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        let update = ConfigUpdate::parse(request)?;
        ensure_group_allowed(&update.group)?;
        self.member
            .ensure_may_begin(update.group.as_str(), &update.key.id)?;
        Ok(Response::new(self.apply_configs(update).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListConfigsRequest>,
    ) -> Result<Response<v1::ListConfigsResponse>, Status> {
        let request = self.member.accept_as_leader(request).await?;
        if request.with_secrets {
            ensure_role(Role::Operator, "showing secret values")?;
        }
        // The caller may ask which configurations apply to a client's request with this scope.
        let client_scope = request.request.as_ref().map(parse_scope);
        let listing = Listing {
            with_secrets: request.with_secrets,
            request: client_scope,
            exact_scope: request.exact_scope,
        };

        let group = parse_allowed_group(&request.group)?;
        let configs = self.list_configs(&group, listing).await?;
        Ok(Response::new(v1::ListConfigsResponse { configs }))
    }

    async fn history(
        &self,
        request: Request<v1::ConfigHistoryRequest>,
    ) -> Result<Response<v1::ConfigHistoryResponse>, Status> {
        self.member.confirm_leadership().await?;
        let group = parse_allowed_group(&request.into_inner().group)?;
        let history = self.member.view(|sources| history_view(sources, &group))?;
        Ok(Response::new(history))
    }
}

/// The group that a request names, if the caller may see its configurations.
pub(super) fn parse_allowed_group(name: &str) -> Result<GroupName, Fault> {
    let group = request::parse_group(name)?;
    ensure_group_allowed(&group)?;
    Ok(group)
}
