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

use kctl_admission::change::{advise_revert_of_commit, parse_intent};
use kctl_admission::configs::{accepts_harm, parse_intended};
use kctl_admission::max_watch;
use kctl_kong_config::exchange::{self, Listing};
use kctl_kong_config::message::{parse_entry, parse_patch, parse_scope};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_protocol::proto::v1::config_service_server::ConfigService;
use kctl_rollout::configs::{applier_report, explain_wait};
use kctl_state::state::access::Role;
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::operation::{RequestKey, TrafficCheck};
use kctl_state::state::rejections::unknown_group;
use kctl_views::ViewSources;
use kctl_views::configs::{config_view, dropped_values, revision_view};
use tonic::{Request, Response, Status};

use super::{Api, request};
use crate::access::{ensure_group_allowed, ensure_role};
use apply::ConfigUpdate;
pub use rehearse::RecentRehearsals;
pub(super) use step::validate_config_step;

impl ConfigService for Api {
    async fn compare(
        &self,
        request: Request<v1::ConfigsRequest>,
    ) -> Result<Response<v1::ConfigComparison>, Status> {
        let request = self.accept_as_leader(request).await?;
        let change = parse_change(&request)?;
        let group = parse_allowed_group(&request.group)?;
        // Ask only for the differences, not for a list of all configurations.
        let no_listing = None;
        let compared = self.compare_with_kong(group, change, no_listing).await?;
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
        let body = request::body_hash(&request);
        let configs = request.configs.unwrap_or_default();
        let change = parse_change(&configs)?;
        let key = RequestKey {
            id: request::parse_request_id(&request.request_id)?,
            body,
        };
        let update = ConfigUpdate {
            reason: request::parse_reason(&request.reason)?,
            dry_run: request.dry_run,
            approved_fingerprint: non_empty(request.fingerprint),
            // Clients lose what the drift allowed them, so the watch of a repair only reports.
            check: match choose_check(request.no_traffic_check) {
                check if change.only_restores() => check.min(TrafficCheck::Report),
                check => check,
            },
            is_from_files: !request.intent.is_empty(),
            accepts_harm: accepts_harm(&request.accept),
            max_watch_ms: max_watch::validate(request.max_watch_ms)?,
            intended: parse_intended(&request.accept)?,
            intent: parse_intent(&request.intent)?,
            variable_values: request.variable_values,
            ..ConfigUpdate::new(parse_allowed_group(&configs.group)?, change, key)
        };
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
        let listing = Some(Listing {
            with_secrets: request.with_secrets,
            request: client_scope,
            exact_scope: request.exact_scope,
        });

        // To list, compare an empty change, and have the agent also return what it found.
        let group = parse_allowed_group(&request.group)?;
        let compared = self
            .compare_with_kong(group, exchange::Request::default(), listing)
            .await?;
        // kctl leaves a plugin's configurations alone during its first install, and from its
        // removal on.
        let suspended = self.suspended_plugins(&compared.group, &compared.stored);
        let pending_ids = &compared.stored.changed;
        let configs = compared
            .answer
            .listed
            .into_iter()
            .map(|listed| config_view(listed, &suspended, pending_ids))
            .collect();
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

fn history_view(
    sources: ViewSources<'_>,
    group: &GroupName,
) -> Result<v1::ConfigHistoryResponse, Fault> {
    let ViewSources {
        state, fleet, now, ..
    } = sources;
    let record = state
        .groups
        .get(group)
        .ok_or_else(|| unknown_group(group))?;
    let configs = &record.configs;

    let mut revisions: Vec<_> = configs
        .revisions
        .iter()
        .map(|revision| revision_view(record, revision))
        .collect();
    let denials = sources.denials(group);
    for view in &mut revisions {
        sources.mask_stored(view.harm.iter_mut().map(|harm| &mut harm.message));
        view.denials = denials
            .iter()
            .find(|open| open.revision == view.number)
            .cloned();
        view.watching = configs
            .open_watches()
            .any(|open| open.number == view.number);
    }
    if let Some(newest) = revisions.last_mut() {
        let reason = explain_wait(state, fleet, now, group, configs);
        newest.waiting = reason.as_ref().map(kctl_views::waiting_on);
        newest.watching = configs.newest().is_some_and(ConfigRevision::is_watched);
    }

    let mut history = v1::ConfigHistoryResponse {
        revisions,
        dropped: dropped_values(sources, group),
        ..v1::ConfigHistoryResponse::default()
    };

    // Drift is a change that was made in Kong without kctl. The applier, the node that writes the
    // configurations, reports it. Until the newest revision is applied, differences are expected.
    let is_applied = configs
        .newest()
        .is_some_and(|revision| revision.applied.is_some());
    if is_applied && let Some(report) = applier_report(state, fleet, configs) {
        // `drift` lists the first few differences, and `drifted` counts all.
        history.drift.clone_from(&report.first);
        // Configurations that Kong rejected differ too, but they are not drift.
        history.drifted = report.differing.saturating_sub(report.refused.len() as u32);
    }
    Ok(history)
}

fn choose_check(no_traffic_check: bool) -> TrafficCheck {
    if no_traffic_check {
        TrafficCheck::Off
    } else {
        TrafficCheck::Enforce
    }
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// The group that a request names, if the caller may see its configurations.
pub(super) fn parse_allowed_group(name: &str) -> Result<GroupName, Fault> {
    let group = request::parse_group(name)?;
    ensure_group_allowed(&group)?;
    Ok(group)
}

fn parse_change(request: &v1::ConfigsRequest) -> Result<exchange::Request, Fault> {
    Ok(exchange::Request {
        entries: request
            .configs
            .iter()
            .map(parse_entry)
            .collect::<Result<_, _>>()?,
        delete: request.delete.iter().cloned().collect(),
        prune: request
            .prune
            .then(|| request.prune_tags.iter().cloned().collect()),
        adopt: request.adopt,
        patches: request
            .patches
            .iter()
            .map(parse_patch)
            .collect::<Result<_, _>>()?,
        ..exchange::Request::default()
    })
}
