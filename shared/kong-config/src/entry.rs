//! A plugin configuration as a user describes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::fit::fit;
use crate::schema::Schema;
use crate::scope::Scope;
use crate::{PackedJson, unknown_fields};

/// One configured instance of a plugin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfigEntry {
    /// Name of the plugin.
    pub name: String,
    /// The id in Kong. Without one, Kong's entity of the same scope keeps its id, and a new one
    /// gets a derived id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    #[serde(default, skip_serializing_if = "Scope::is_global")]
    pub scope: Scope,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_name: Option<String>,
    #[serde(default)]
    pub config: PackedJson,
    #[serde(default = "enabled_by_default")]
    pub enabled: bool,
    /// `None`: Kong's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocols: Option<BTreeSet<String>>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tags: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ordering: Option<Value>,
    /// The fields of Kong's entity that kctl only passes on, such as Enterprise's `condition`. They
    /// are needed if the entity has to be created again. An agent takes them from
    /// [`ConfigSet::unknown_fields`](crate::exchange::ConfigSet::unknown_fields).
    #[serde(skip)]
    pub unknown_fields: Option<PackedJson>,
}

impl ConfigEntry {
    /// A configuration with all defaults.
    pub(crate) fn new(plugin: String, scope: Scope) -> Self {
        Self {
            name: plugin,
            id: None,
            scope,
            instance_name: None,
            config: PackedJson::default(),
            enabled: true,
            protocols: None,
            tags: BTreeSet::new(),
            ordering: None,
            unknown_fields: None,
        }
    }

    /// The unknown fields to write. Other tools manage them, so those of Kong's `existing` entity
    /// win over the saved ones.
    pub(crate) fn choose_unknown_fields(
        &self,
        existing: Option<&Map<String, Value>>,
    ) -> Map<String, Value> {
        match (existing, &self.unknown_fields) {
            (Some(entity), _) => unknown_fields::select(entity),
            (None, Some(saved)) => saved.unpack(),
            (None, None) => Map::new(),
        }
    }

    /// Removes the values whose fields the plugin's schema lacks. If there were any, returns the
    /// configuration as it was before.
    pub fn fit(&mut self, schemas: &BTreeMap<String, Schema>) -> Option<PackedJson> {
        let mut config = self.config.unpack();
        let dropped = fit(schemas.get(&self.name)?, &mut config);
        if dropped.is_empty() {
            return None;
        }
        Some(std::mem::replace(&mut self.config, config.into()))
    }
}

fn enabled_by_default() -> bool {
    true
}
