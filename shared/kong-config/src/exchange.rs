//! The messages with which the control plane asks an agent to compare plugin configurations with
//! its Kong.
//!
//! The control plane stores a [`ConfigSet`] for each group. A [`ConfigRequest`] changes it, and
//! each such change is a revision. Only the agent knows the schemas and the objects that names
//! refer to, so the agent applies the request to the set and compares the result with Kong.
//!
//! An *entry* is one plugin configuration that kctl stores or a user requests. An *entity* or *row*
//! is one that Kong has. *Objects* are the services, routes and consumers that they are limited to.
//!
//! This file has the two messages, [`Question`] and [`ConfigAnswer`], and the agent's
//! [`KongSnapshot`]. [`answer`] computes the changes, and [`listing`] the list of all
//! configurations.

mod answer;
mod asked;
mod declared;
mod forecast;
mod json;
mod listing;
mod misspelt;
pub(crate) mod pending;
mod rehearsal;
mod set;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use kctl_protocol::rehearsal::RehearsalReport;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::canonical::{canonicalize, minimize};
use crate::compare::{ConfigComparison, Row};
use crate::defaults::Defaults;
use crate::edit::{ConfigEdit, Conflict, EditKind};
use crate::entry::ConfigEntry;
use crate::patch::Patch;
use crate::schema::Schema;
use crate::scope::{Scope, ScopeObjects};
use crate::secret::{MASK, Secrets, contains_mask};

pub use asked::AskedEffects;
pub use declared::DeclaredConfigs;
pub use forecast::{Assumptions, Forecast, InheritedConfig};
pub use json::Json;
pub use misspelt::SuggestableNames;
pub use rehearsal::{ComingRelease, RehearsalRequest};
pub use set::{ConfigSet, DeletedConfig, Parents};

/// What a comparison needs from Kong besides its plugin entities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredData {
    /// The plugins whose schemas the agent must fetch.
    pub plugins: BTreeSet<String>,
    /// The consumers that the agent must fetch, by the name or id that an entry uses.
    pub consumers: BTreeSet<String>,
    /// If Kong lacks one of these plugins or consumers, also fetch the names of the others.
    pub wants_suggestions: bool,
}

impl<'a> FromIterator<&'a ConfigEntry> for RequiredData {
    fn from_iter<T: IntoIterator<Item = &'a ConfigEntry>>(entries: T) -> Self {
        let mut needs = Self::default();
        for entry in entries {
            needs.plugins.insert(entry.name.clone());
            needs.consumers.extend(entry.scope.consumer.clone());
        }
        needs
    }
}

/// The data that an agent has read from its Kong for a comparison.
#[derive(Clone, Debug, Default)]
pub struct KongSnapshot {
    /// The rows of `GET /plugins`.
    pub rows: Vec<Row>,
    /// By plugin name.
    pub schemas: BTreeMap<String, Schema>,
    pub objects: ScopeObjects,
    pub suggestable: SuggestableNames,
    /// Kong has no database: its entities come from a declarative configuration.
    pub declarative: bool,
    /// Sum of [`row_digest`] over the rows.
    pub digest: u64,
}

/// A hash of a whole row. It differs after every change, also one of the dates alone.
pub fn row_digest(row: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    row.to_string().hash(&mut hasher);
    hasher.finish()
}

impl KongSnapshot {
    /// Adds a row of `GET /plugins`. To save memory, it drops the timestamps, the nulls and the
    /// default values, which are most of a row.
    pub fn add_row(&mut self, row: &Value) {
        self.digest = self.digest.wrapping_add(row_digest(row));
        self.rows.extend(self.shorten_row(row));
    }

    /// Whether `entity`, freshly read from Kong, still equals `row` of this snapshot.
    pub fn has_row(&self, row: &Row, entity: &Value) -> bool {
        // Shorten `row` again: it still has its defaults if it was added before the schema.
        let former = self.shorten_row(&row.fields.to_value());
        self.shorten_row(entity).map(|now| now.fields) == former.map(|former| former.fields)
    }

    fn shorten_row(&self, row: &Value) -> Option<Row> {
        let mut fields = Map::new();
        for (name, value) in row.as_object().into_iter().flatten() {
            if !matches!(name.as_str(), "config" | "created_at" | "updated_at") && !value.is_null()
            {
                fields.insert(name.clone(), value.clone());
            }
        }
        if let Some(config) = self.config_without_defaults(row) {
            fields.insert("config".to_owned(), config);
        }
        Row::new(Value::Object(fields))
    }

    /// The row's `config`. If its plugin has no schema, the defaults are unknown, and stay in it.
    fn config_without_defaults(&self, row: &Value) -> Option<Value> {
        let config = row.get("config")?;
        let schema = row["name"].as_str().and_then(|name| self.schemas.get(name));
        Some(match (schema, config) {
            (Some(schema), Value::Object(config)) => Value::Object(minimize(schema, config)),
            _ => config.clone(),
        })
    }

    /// One of the rows, with the default values that [`Self::add_row`] has dropped.
    pub fn restore_row(&self, row: &Row) -> Value {
        let mut fields = row.fields.unpack();
        if let Some(schema) = self.schemas.get(&row.plugin)
            && let Some(Value::Object(config)) = fields.get_mut("config")
        {
            *config = canonicalize(schema, config);
        }
        Value::Object(fields)
    }

    /// Adds these paths, by plugin, to the secret fields that the schemas mark.
    pub fn mark_secret(&mut self, fields: &BTreeMap<String, BTreeSet<String>>) {
        for (plugin, paths) in fields {
            if let Some(schema) = self.schemas.get_mut(plugin) {
                schema.secrets.extend(paths.iter().cloned());
            }
        }
    }
}

/// A requested change of the stored [`ConfigSet`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigRequest {
    /// Each replaces the stored entry of the same plugin and scope, or of the same id.
    pub entries: Vec<ConfigEntry>,
    /// Ids of entries to drop.
    pub delete: BTreeSet<String>,
    /// `delete` lists what a prune has found, and not what the user has named.
    #[serde(default)]
    pub deletes_pruned: bool,
    /// Drop all other stored entries that have all these tags.
    pub prune: Option<BTreeSet<String>>,
    /// Take over entities that kctl does not manage.
    pub adopt: bool,
    /// Set if `entries` come from an earlier revision: the ids of their services, routes and
    /// consumers, which may have been renamed since.
    #[serde(default)]
    pub parents: Option<Parents>,
    /// The schemas' default values that the earlier revision in `entries` or `revert` relied on.
    #[serde(default)]
    pub defaults: Defaults,
    /// Each changes single fields of a configuration, whereas an entry replaces all of it.
    #[serde(default)]
    pub patches: Vec<Patch>,
    #[serde(default)]
    pub revert: Option<Revert>,
}

/// Takes a revision back, and keeps what others have changed since.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Revert {
    /// The inverted edits of the revision.
    pub edits: Vec<ConfigEdit>,
    /// The ids of the edited configurations that a later revision has deleted or created anew.
    pub replaced_ids: BTreeSet<String>,
    /// Also write the fields that others have changed since.
    pub overwrites: bool,
}

impl ConfigRequest {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether it only ends drift: its patches write kctl's stored versions back to Kong unchanged.
    pub fn only_restores(&self) -> bool {
        let is_restore = |patch: &Patch| {
            patch.restores
                && patch.values.is_empty()
                && patch.enabled.is_none()
                && patch.instance_name.is_none()
        };
        let has_only_patches =
            self.entries.is_empty() && self.delete.is_empty() && self.prune.is_none();
        has_only_patches && !self.patches.is_empty() && self.patches.iter().all(is_restore)
    }

    /// Whether the caller has written every new value into it.
    pub fn spells_out_values(&self) -> bool {
        let has_mask = |entry: &ConfigEntry| contains_mask(&entry.config.to_value());
        let is_derived =
            self.revert.is_some() || self.parents.is_some() || !self.patches.is_empty();
        !is_derived && !self.entries.iter().any(has_mask)
    }

    /// The plugins of which it creates or changes configurations.
    pub fn list_configured_plugins(&self) -> BTreeSet<String> {
        let edits = self.revert.iter().flat_map(|revert| &revert.edits);
        let reverted = edits
            .filter(|edit| edit.kind != EditKind::Delete)
            .map(|edit| &edit.entry);
        let names = self.entries.iter().chain(reverted).map(|entry| &entry.name);
        names
            .chain(self.patches.iter().map(|patch| &patch.plugin))
            .cloned()
            .collect()
    }

    /// What messages call each of the `entries`.
    pub fn list_subjects(&self) -> Vec<String> {
        let entries = self.entries.iter();
        entries
            .map(|entry| entry.scope.subject(&entry.name))
            .collect()
    }

    /// Every configuration that the request's entries, patches and revert mention. For a patch, it
    /// has only the patched values.
    pub fn list_named(&self) -> impl Iterator<Item = Cow<'_, ConfigEntry>> {
        let patched = self.patches.iter().map(|patch| {
            let empty = patch.build_empty_entry();
            Cow::Owned(patch.apply_to(&empty, None).unwrap_or(empty))
        });
        let edits = self.revert.iter().flat_map(|revert| &revert.edits);
        let entries = self.entries.iter().map(Cow::Borrowed);
        entries
            .chain(patched)
            .chain(edits.map(|edit| Cow::Borrowed(&edit.entry)))
    }
}

/// Asks an agent what `request` would change, given the `stored` configurations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Question {
    pub stored: ConfigSet,
    pub request: ConfigRequest,
    /// Also list all configurations.
    pub list: Option<Listing>,
    /// Paths of secret fields that the schemas do not mark, by plugin; see [`crate::secret`].
    #[serde(default)]
    pub secrets: BTreeMap<String, BTreeSet<String>>,
    /// kctl may not change these configurations. The user only wants to see the differences.
    #[serde(default)]
    pub only_shown: bool,
    /// kctl writes the configurations into declarative files.
    #[serde(default)]
    pub in_files: bool,
    /// The caller may not read secrets, so the answer must not depend on their values.
    #[serde(default)]
    pub blind: bool,
    /// Schemas and objects that Kong lacks now, but will have when the request is applied. The
    /// agent compares as if they existed.
    #[serde(default)]
    pub assumptions: Assumptions,
    /// Another node has run Kong's validator on the request already.
    #[serde(default)]
    pub is_validated: bool,
    /// Also rehearse the change.
    #[serde(default)]
    pub rehearsal: Option<RehearsalRequest>,
}

/// Asks for all configurations in Kong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub with_secrets: bool,
    /// Say which configurations Kong uses for a client's request with this service, route and
    /// consumer.
    pub request: Option<Scope>,
    /// List only the configurations that have exactly the scope in `request`.
    #[serde(default)]
    pub exact_scope: bool,
}

/// The agent's reply to a [`Question`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigAnswer {
    /// It refers to entries by number: those of the request come first, then the stored ones.
    pub comparison: ConfigComparison,
    /// The set as the request changes it.
    pub set: ConfigSet,
    /// The result of a [`Listing`]. Such a question compares nothing, and returns an empty `set`.
    pub listed: Vec<ListedConfig>,
    /// Secret fields of the question that their plugins do not have.
    #[serde(default)]
    pub unknown_secrets: Vec<String>,
    /// Changes with every change of a configuration in Kong; 0 if unknown.
    #[serde(default)]
    pub digest: u64,
    /// How the Kong of [`Question::assumptions`] differs from the real one; empty without any.
    #[serde(default)]
    pub forecast: Forecast,
    /// Set if the question asks for it and the comparison has no problems, unless the agent is
    /// older. A change without an effect on requests has the default report.
    #[serde(default)]
    pub rehearsal: Option<RehearsalReport>,
    /// The fields that the request's revert would change, and that others have changed since.
    #[serde(default)]
    pub conflicts: Vec<Conflict>,
    /// The plugins with a configuration that both the request and another writer change.
    #[serde(default)]
    pub meets_drift: BTreeSet<String>,
    /// Kong still lacks an earlier revision, which conflicts with another writer. The request
    /// cannot build on it.
    #[serde(default)]
    pub follows_conflict: bool,
    /// For a request that has patches or a revert: the configuration of each requested entry, as
    /// messages name it.
    #[serde(default)]
    pub subjects: Vec<String>,
    #[serde(default)]
    pub asked: AskedEffects,
}

/// One configuration, in Kong or only stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedConfig {
    pub entry: ConfigEntry,
    pub state: SyncState,
    /// Whether Kong uses this configuration for [`Listing::request`]. `Some(false)` means that a
    /// more specific one overrides it, and `None` that it does not apply or nobody asked.
    pub effective: Option<bool>,
    /// The names of its [unknown fields](crate::unknown_fields).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_fields: Vec<String>,
}

/// How a configuration in Kong compares with the one that kctl has stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncState {
    /// kctl does not manage it.
    Foreign,
    InSync,
    /// Changed without kctl.
    Drift,
    /// Deleted without kctl.
    Missing,
    /// Kong has it, but would not accept it again: the plugin's schema changed.
    Invalid,
}

impl Question {
    /// How long an agent may take to answer.
    pub fn time_limit(&self) -> Duration {
        match self.rehearsal {
            Some(_) => self.comparison_time_limit() + RehearsalRequest::TIME_LIMIT,
            None => self.comparison_time_limit(),
        }
    }

    /// Kong validates each changed entry in a request of its own.
    pub fn comparison_time_limit(&self) -> Duration {
        const BASE: Duration = Duration::from_secs(55);
        const PER_ENTRY: Duration = Duration::from_millis(100);
        BASE + PER_ENTRY * u32::try_from(self.request.list_named().count()).unwrap_or(u32::MAX)
    }

    /// What the agent must fetch from Kong to answer.
    pub fn needs(&self) -> RequiredData {
        let named: Vec<_> = self.request.list_named().collect();
        let entries = self.stored.list_named();
        let mut needs: RequiredData = entries.chain(named.iter().map(Cow::as_ref)).collect();
        // Suggestions would reveal the names of other consumers to a viewer.
        needs.wants_suggestions = !named.is_empty() && !self.blind;
        needs.plugins.extend(self.secrets.keys().cloned());
        needs
            .plugins
            .extend(self.assumptions.schemas.keys().cloned());

        // Consumers are also named by an earlier revision, and by the request of a listing.
        let edits = self.request.revert.iter().flat_map(|revert| &revert.edits);
        let parents = self.request.parents.iter().flat_map(Parents::values);
        for scope in parents.chain(edits.map(|edit| &edit.parents)) {
            needs.consumers.extend(scope.consumer.clone());
        }
        if let Some(listing) = &self.list
            && let Some(scope) = &listing.request
        {
            needs.consumers.extend(scope.consumer.clone());
        }
        needs
    }

    /// Finds a requested entry with an unmasked secret, if the caller may not read secrets. The
    /// answer "unchanged" for such an entry would tell the caller that it guessed the secret.
    pub fn find_secret_guess(&self, kong: &KongSnapshot) -> Option<Cow<'_, ConfigEntry>> {
        if !self.blind {
            return None;
        }
        // Unlike `list_named`, pass the schema. It decides whether `config.` at the start of a
        // patched path is only a prefix, or names a field of the plugin.
        let patched = self.request.patches.iter().filter_map(|patch| {
            let schema = kong.schemas.get(&patch.plugin);
            // Resetting a key of a map would tell whether the map has it, so count that key too.
            let mut patch = patch.clone();
            for (_, value) in patch.values.iter_mut().filter(|(_, value)| value.is_null()) {
                *value = MASK.into();
            }
            patch.apply_to(&patch.build_empty_entry(), schema).ok()
        });
        let entries = self.request.entries.iter().map(Cow::Borrowed);
        entries.chain(patched.map(Cow::Owned)).find(|entry| {
            kong.schemas.get(&entry.name).is_some_and(|schema| {
                // Defaults are public, and a former name must not hide a secret field.
                let body =
                    serde_json::json!({ "config": minimize(schema, &entry.config.unpack()) });
                Secrets::new(Some(schema)).is_revealed_in(&body)
            })
        })
    }
}

#[cfg(test)]
mod tests;
