//! One plugin configuration, and its part in a rehearsal.

use std::sync::Arc;

use kctl_kong_config::Scope;
use serde_json::Value;

use super::VAULT_SCHEME;

/// The gateway before or after the change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum GatewaySide {
    Former,
    New,
}

impl GatewaySide {
    pub const BOTH: [Self; 2] = [Self::Former, Self::New];
}

/// What the change does to a configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigRole {
    Unchanged,
    /// Its plugin gets another release.
    Upgraded,
    /// The change creates or updates it. This is its new state.
    Written,
    /// The former state of a `Written` one. The report counts the two as one configuration.
    Overwritten,
    /// It is deleted, disabled, or moved to another scope.
    Deleted,
    /// The change writes it, but it needs a remote vault, which a rehearsal cannot read. So neither
    /// gateway has it, and both keep its former state, if any.
    Withheld,
}

impl ConfigRole {
    /// Whether the gateway of this side has the configuration.
    pub fn is_on(self, side: GatewaySide) -> bool {
        match self {
            Self::Unchanged | Self::Upgraded => true,
            Self::Written => side == GatewaySide::New,
            Self::Overwritten | Self::Deleted => side == GatewaySide::Former,
            Self::Withheld => false,
        }
    }

    /// Whether the report counts the configuration, as rehearsed or as one that was missed.
    pub fn is_tested(self) -> bool {
        !matches!(self, Self::Unchanged | Self::Overwritten)
    }
}

/// One plugin configuration.
pub struct RehearsedConfig {
    pub id: String,
    pub plugin: String,
    pub role: ConfigRole,
    pub instance_name: Option<String>,
    /// It names entities by their ids.
    pub scope: Scope,
    /// Kong runs a plugin for HTTP requests if it has any protocol of nginx's HTTP subsystem.
    pub is_http: bool,
    /// The fields that decide its behavior, as JSON with sorted keys. Equal configurations share
    /// the text. `None` if it [is left out](Self::is_left_out).
    pub settings: Option<Arc<str>>,
    /// The fields of `config` that a change sets, and that Kong has yet to transform.
    pub new_fields: Vec<String>,
}

impl RehearsedConfig {
    /// Whether the rehearsal runs without this plugin, as it does without loggers and rate limits.
    pub fn is_left_out(&self) -> bool {
        self.settings.is_none()
    }

    pub fn parse_settings(&self) -> Value {
        self.settings
            .as_deref()
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Its `config`. Fields that have their defaults may be missing.
    pub fn parse_fields(&self) -> Value {
        self.parse_settings()["config"].take()
    }

    /// Whether it links to a partial, Kong's entity for shared values, that kctl could not resolve.
    /// Only such links remain in the field `partials`.
    pub fn lacks_partial(&self) -> bool {
        // Search the text first, to avoid parsing the JSON of thousands of configurations.
        let text = self.settings.as_deref().unwrap_or_default();
        text.contains("partials") && self.parse_settings().get("partials").is_some()
    }

    pub(super) fn mentions_vault(&self) -> bool {
        self.settings
            .as_deref()
            .is_some_and(|text| text.contains(VAULT_SCHEME))
    }
}
