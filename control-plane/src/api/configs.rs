//! The gRPC service for plugin configurations.
//!
//! The configurations that kctl manages in a group form a *set*. Each change stores a new set,
//! encrypted, and commits a numbered *revision* that refers to it.
//!
//! [`compare`] has an agent compare a request with Kong, and [`apply`] turns the result into a
//! revision. [`undo`] loads what an undo of configurations needs, and [`harm`] what was undone.
//! [`forecast`] compares with Kong as it will be after planned installs. [`edits`] keeps what each
//! revision changed. [`step`] and [`revert`] make the revisions of a change with several steps.
//! [`rehearse`] tries a change on test requests before it is stored.

mod accept;
mod apply;
mod compare;
mod edits;
mod forecast;
mod former_values;
mod harm;
mod rehearse;
mod revert;
mod step;
mod undo;
mod undo_harm;

use kctl_admission::change::advise_revert_of_commit;
use kctl_admission::configs::parse_change;
use kctl_admission::configs::update::ConfigUpdate;
use kctl_kong_config::exchange::{Assumptions, Listing};
use kctl_kong_config::message::parse_scope;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::config_service_server::ConfigService;
use kctl_state::state::access::Role;
use kctl_state::state::operation::TrafficCheck;
use kctl_views::configs::history_view;
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::access::{ensure_group_allowed, ensure_role};
pub use rehearse::RecentRehearsals;

impl ConfigService for Api {
    async fn compare(
        &self,
        request: Request<v1::ConfigsRequest>,
    ) -> Result<Response<v1::ConfigComparison>, Status> {
        let request = self.accept_as_leader(request).await?;
        let change = parse_change(&request)?;
        let group = parse_allowed_group(&request.group)?;
        let compared = self
            .compare_with_kong(group, change, Assumptions::default(), None)
            .await?;
        // By default, an apply watches the traffic for harm. Warn now if it could not see any.
        let view = self.comparison_view(&compared, TrafficCheck::Enforce);
        Ok(Response::new(view))
    }

    async fn forecast(
        &self,
        request: Request<v1::ForecastRequest>,
    ) -> Result<Response<v1::ConfigForecast>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(self.forecast_configs(request).await?))
    }

    async fn rehearse(
        &self,
        request: Request<v1::RehearseConfigsRequest>,
    ) -> Result<Response<v1::ConfigComparison>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(self.rehearse_change(request).await?))
    }

    async fn apply(
        &self,
        request: Request<v1::ApplyConfigsRequest>,
    ) -> Result<Response<v1::ConfigsAccepted>, Status> {
        let request = self.accept_as_leader(request).await?;
        let update = ConfigUpdate::parse(request)?;
        ensure_group_allowed(&update.group)?;
        Ok(Response::new(self.apply_configs(update).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListConfigsRequest>,
    ) -> Result<Response<v1::ListConfigsResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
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
        self.confirm_leadership().await?;
        let group = parse_allowed_group(&request.into_inner().group)?;
        let history = self
            .publisher
            .view(|sources| history_view(sources, &group))?;
        Ok(Response::new(history))
    }

    async fn undo(
        &self,
        request: Request<v1::UndoConfigsRequest>,
    ) -> Result<Response<v1::ConfigsAccepted>, Status> {
        let request = self.accept_as_leader(request).await?;
        let update = self.build_undo(&request).await?;
        let group = update.group.clone();
        let undone = update.reverts.and_then(|number| {
            self.consensus.with_state(|state| {
                state
                    .groups
                    .get(&group)?
                    .change_of_revision(number)
                    .cloned()
            })
        });
        let mut accepted = self.apply_configs(update).await?;
        if let Some(comparison) = &mut accepted.comparison {
            let advice = undone.as_ref().and_then(advise_revert_of_commit);
            comparison.warnings.extend(advice);
            self.mask_unmarked(&group, &mut comparison.changes);
        }
        Ok(Response::new(accepted))
    }

    async fn accept(
        &self,
        request: Request<v1::AcceptConfigsRequest>,
    ) -> Result<Response<v1::AcceptConfigsResponse>, Status> {
        let request = self.accept_as_leader(request).await?;
        Ok(Response::new(self.accept_denials(&request).await?))
    }
}

/// The group that a request names, if the caller may see its configurations.
pub(super) fn parse_allowed_group(name: &str) -> Result<GroupName, Fault> {
    let group = request::parse_group(name)?;
    ensure_group_allowed(&group)?;
    Ok(group)
}
