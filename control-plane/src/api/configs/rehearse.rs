//! Rehearses a change: the node that compares it also sends the same requests through the gateway
//! before and after it, in temporary Kongs.
//!
//! Nothing of this enters the log. The leader keeps the [`recent`] reports in memory, so that one
//! command rehearses once.

mod recent;

use kctl_admission::assumptions::parse_assumptions;
use kctl_admission::change_rehearsal::admit_rehearsal;
use kctl_admission::configs::compared::ComparedRequest;
use kctl_admission::configs::parse_change;
use kctl_admission::configs::update::ConfigUpdate;
use kctl_kong_config::exchange::{Assumptions, RehearsalRequest};
use kctl_protocol::fault::Fault;
use kctl_protocol::intent::IntendedEffects;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::operation::TrafficCheck;

pub use self::recent::RecentRehearsals;
use self::recent::{Conditions, Occasion};
use super::{ConfigApi, parse_allowed_group};

impl ConfigApi {
    /// Serves `Rehearse`.
    pub(super) async fn rehearse_change(
        &self,
        mut request: v1::RehearseConfigsRequest,
    ) -> Result<v1::ConfigComparison, Fault> {
        let change = request.change.take().unwrap_or_default();
        let configs = change.configs.unwrap_or_default();
        let group = parse_allowed_group(&configs.group)?;
        let assumptions = parse_assumptions(change.schemas, change.objects)?;
        let rehearsal = self
            .member
            .view(|sources| admit_rehearsal(sources, &group, &request))?;

        let conditions = self.read_conditions(&group, rehearsal.intended);
        let changes_code = rehearsal.changes_code();

        let compared = self
            .compare_with_kong(group, parse_change(&configs)?, assumptions, Some(rehearsal))
            .await?;
        // An `Apply` may reuse the report only if it leads to the same gateway. It would not if the
        // rehearsal assumed new releases, or objects that Kong still lacks.
        if !changes_code && compared.answer.forecast.awaited.is_empty() {
            self.remember_preview(conditions, &compared);
        }
        Ok(self.comparison_view(&compared, TrafficCheck::Enforce))
    }

    /// Compares the update with Kong. Rehearses it too, unless its preview or an earlier attempt has
    /// passed a rehearsal.
    pub(super) async fn compare_and_rehearse(
        &self,
        update: &ConfigUpdate,
    ) -> Result<ComparedRequest, Fault> {
        if !update.needs_rehearsal() {
            return self.compare_update(update, None).await;
        }
        let conditions = self.read_conditions(&update.group, update.intended);
        let occasion = match &update.approved_fingerprint {
            Some(fingerprint) => Occasion::Preview(fingerprint.clone()),
            None => Occasion::Request(update.key.clone()),
        };
        let passed = self.rehearsals.lock().find_passed(&occasion, &conditions);
        if let Some(result) = passed {
            let mut compared = self.compare_update(update, None).await?;
            compared.rehearsal = Some(result);
            return Ok(compared);
        }

        self.reject_busy_plugins_early(update).await?;
        let rehearsal = RehearsalRequest {
            intended: update.intended,
            ..RehearsalRequest::default()
        };
        let compared = self.compare_update(update, Some(rehearsal)).await?;
        if update.dry_run {
            self.remember_preview(conditions, &compared);
        } else if let Some(result) = &compared.rehearsal {
            let occasion = Occasion::Request(update.key.clone());
            self.rehearsals
                .lock()
                .add(occasion, conditions, result.clone());
        }
        Ok(compared)
    }

    /// Spares a request its rehearsal if an operation blocks it anyway. Only a comparison tells
    /// which plugins it changes.
    async fn reject_busy_plugins_early(&self, update: &ConfigUpdate) -> Result<(), Fault> {
        let has_operation = self.member.with_state(|state| {
            state
                .live_operations()
                .any(|operation| operation.group == update.group)
        });
        if update.dry_run || !has_operation {
            return Ok(());
        }
        let compared = self.compare_update(update, None).await?;
        let comparison = self.comparison_view(&compared, update.check);
        if comparison.problems.is_empty() {
            self.member
                .view(|sources| update.ensure_plugins_not_busy(sources, &comparison))?;
        }
        Ok(())
    }

    async fn compare_update(
        &self,
        update: &ConfigUpdate,
        rehearsal: Option<RehearsalRequest>,
    ) -> Result<ComparedRequest, Fault> {
        self.compare_with_kong(
            update.group.clone(),
            update.request.clone(),
            Assumptions::default(),
            rehearsal,
        )
        .await
    }

    /// Keeps the report for the `Apply` that confirms this comparison, which names it by its
    /// fingerprint. A report that rehearsed nothing is not kept: the cause, such as missing routes
    /// or too little memory on the node, may end without changing the fingerprint.
    fn remember_preview(&self, conditions: Conditions, compared: &ComparedRequest) {
        if let Some(result) = &compared.rehearsal
            && result.report.rehearsed > 0
        {
            let occasion = Occasion::Preview(compared.fingerprint());
            self.rehearsals
                .lock()
                .add(occasion, conditions, result.clone());
        }
    }

    /// What a report depends on besides the change. `intended` has the effects that the user
    /// accepts.
    fn read_conditions(&self, group: &GroupName, intended: IntendedEffects) -> Conditions {
        let releases = self.member.with_state(|state| {
            let plugins = state.groups.get(group)?.plugins.values();
            Some(Vec::from_iter(plugins.filter_map(|plugin| plugin.release)))
        });
        Conditions {
            group: group.clone(),
            releases: releases.unwrap_or_default(),
            intended,
        }
    }
}
