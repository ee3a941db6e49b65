//! Compares a request with Kong as it will be after installs, and after decK has run.
//!
//! `kctl diff` may plan configurations for a release that is not installed yet, or for a route that
//! decK, Kong's tool for declarative files, has yet to create. The request brings these schemas and
//! objects as *assumptions*, and an agent compares as if Kong had them.
//!
//! The *forecast* adds two lists to the comparison. An *awaited* object is an assumed object that a
//! configuration needs. An *inherited* configuration is in Kong already, and an assumed schema will
//! apply to it.

use kctl_admission::assumptions::parse_assumptions;
use kctl_admission::configs::{is_read_only, parse_change};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1;
use kctl_state::state::operation::TrafficCheck;
use kctl_views::forecast::list_inherited;

use super::parse_allowed_group;
use crate::api::Api;

impl Api {
    pub(super) async fn forecast_configs(
        &self,
        request: v1::ForecastRequest,
    ) -> Result<v1::ConfigForecast, Fault> {
        let change = request.configs.unwrap_or_default();
        let group = parse_allowed_group(&change.group)?;
        let assumptions = parse_assumptions(request.schemas, request.objects)?;
        let compared = self
            .compare_with_kong(group, parse_change(&change)?, assumptions, None)
            .await?;

        Ok(v1::ConfigForecast {
            comparison: Some(self.comparison_view(&compared, TrafficCheck::Enforce)),
            with_secret_fields: list_plugins_with_secret_fields(self, &compared.group),
            awaited: compared.answer.forecast.awaited.clone(),
            inherited: list_inherited(&compared.answer, change.configs.len()),
            read_only: self
                .publisher
                .view(|sources| is_read_only(sources, &compared.group)),
        })
    }
}

/// The plugins for which the group declares secret fields that their schemas do not mark.
fn list_plugins_with_secret_fields(api: &Api, group: &GroupName) -> Vec<String> {
    api.consensus.with_state(|state| {
        let Some(group) = state.groups.get(group) else {
            return Vec::new();
        };
        let plugins = group.configs.secrets.keys();
        plugins.map(ToString::to_string).collect()
    })
}
