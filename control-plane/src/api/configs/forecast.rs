//! Compares a request with Kong as it will be after installs, and after decK has run.
//!
//! `kctl diff` may plan configurations for a release that is not installed yet, or for a route that
//! decK, Kong's tool for declarative files, has yet to create. The request brings these schemas and
//! objects as *assumptions*, and an agent compares as if Kong had them.
//!
//! The *forecast* adds two lists to the comparison. An *awaited* object is an assumed object that a
//! configuration needs. An *inherited* configuration is in Kong already, and an assumed schema will
//! apply to it.

use std::collections::BTreeSet;

use kctl_core::state::operation::TrafficCheck;
use kctl_kong_config::exchange::{Assumptions, InheritedConfig};
use kctl_kong_config::schema::Schema;
use kctl_kong_config::scope::{DeclaredObject, ScopeKind};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::GroupName;
use kctl_shared::proto::v1;
use serde_json::Value;

use super::compare::ComparedRequest;
use super::{non_empty, parse_allowed_group, parse_change};
use crate::api::{Api, request};

impl Api {
    pub(super) async fn forecast_configs(
        &self,
        request: v1::ForecastRequest,
    ) -> Result<v1::ConfigForecast, Fault> {
        let change = request.configs.unwrap_or_default();
        let group = parse_allowed_group(&change.group)?;
        let assumptions = parse_assumptions(request.schemas, request.objects)?;
        // The agent only compares, and need not list all configurations in Kong.
        let no_listing = None;
        let no_rehearsal = None;
        let compared = self
            .compare_assuming(
                group,
                parse_change(&change)?,
                no_listing,
                assumptions,
                no_rehearsal,
            )
            .await?;

        let requested_ids = find_requested_ids(&compared, change.configs.len());
        let forecast = &compared.answer.forecast;
        Ok(v1::ConfigForecast {
            comparison: Some(self.comparison_view(&compared, TrafficCheck::Enforce)),
            with_secret_fields: list_plugins_with_secret_fields(self, &compared.group),
            awaited: forecast.awaited.clone(),
            inherited: forecast
                .inherited
                .iter()
                .map(|config| inherited_view(config, &requested_ids))
                .collect(),
            read_only: self.publisher.view(|sources| {
                kctl_admission::configs::ensure_writable(sources, &compared.group).is_err()
            }),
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

/// The ids of the configurations that the request describes or changes.
fn find_requested_ids(compared: &ComparedRequest, entry_count: usize) -> BTreeSet<&String> {
    let comparison = &compared.answer.comparison;
    // The agent compares one list: the request's `entry_count` configurations, then the stored
    // ones. `ids` maps a position in that list to the configuration's id.
    let described_ids = comparison.ids.range(..entry_count).map(|(_, id)| id);
    let changed_ids = comparison.changes.iter().map(|change| &change.id);
    described_ids.chain(changed_ids).collect()
}

fn inherited_view(
    config: &InheritedConfig,
    requested_ids: &BTreeSet<&String>,
) -> v1::InheritedConfig {
    // The values for which the assumed schema has no field are shown as changes to `null`.
    let dropped = config
        .dropped
        .iter()
        .map(|(path, value)| v1::ConfigFieldChange {
            path: path.clone(),
            old: value.to_string(),
            new: Value::Null.to_string(),
        });
    v1::InheritedConfig {
        plugin: config.plugin.clone(),
        scope: config.scope.clone(),
        config: config.config.to_value().to_string(),
        dropped: dropped.collect(),
        requested: requested_ids.contains(&config.id),
    }
}

pub(super) fn parse_assumptions(
    schemas: Vec<v1::ComingSchema>,
    objects: Vec<v1::ComingObject>,
) -> Result<Assumptions, Fault> {
    Ok(Assumptions {
        schemas: schemas
            .into_iter()
            .map(parse_schema)
            .collect::<Result<_, _>>()?,
        objects: objects
            .into_iter()
            .map(parse_object)
            .collect::<Result<_, _>>()?,
    })
}

fn parse_schema(coming: v1::ComingSchema) -> Result<(String, Value), Fault> {
    let plugin = request::parse_plugin(&coming.plugin)?;
    // Invalid JSON becomes `null`, which the next check rejects.
    let json: Value = serde_json::from_str(&coming.schema).unwrap_or_default();
    if Schema::parse(&json).is_err() {
        let message = format!("the schema of {plugin} is no JSON object with a list `fields`");
        return Err(
            Fault::new(Code::INVALID_REQUEST, message).hint("send it as Kong's Admin API shows it")
        );
    }
    Ok((coming.plugin, json))
}

fn parse_object(coming: v1::ComingObject) -> Result<DeclaredObject, Fault> {
    let kind = ScopeKind::ALL
        .into_iter()
        .find(|kind| kind.as_str() == coming.kind)
        .ok_or_else(|| {
            Fault::new(
                Code::INVALID_REQUEST,
                format!("{:?} is no kind of object", coming.kind),
            )
            .hint("use service, route, consumer or consumer_group")
        })?;
    Ok(DeclaredObject {
        kind,
        name: non_empty(coming.name),
        id: non_empty(coming.id),
        custom_id: non_empty(coming.custom_id),
    })
}
