//! Lists all plugin configurations: those in Kong, and those that kctl has stored but Kong lacks.
//! Each gets a [`SyncState`] that tells how Kong's version compares with the stored one.
//!
//! An *entry* is a configuration as kctl stores it; a *row* or *entity* is one in Kong. A *scope*
//! limits it to a service, route or consumer, whose names and ids the [`ScopeIndex`] translates.
//!
//! A [`Listing`] holds the user's options, not the result. Its `request` describes a client's
//! request through Kong by a scope. Of each plugin, the configuration that Kong would use for that
//! request is marked as `effective`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use super::{ConfigSet, KongSnapshot, ListedConfig, Listing, SyncState};
use crate::compare::{ComparisonInput, Row, compare};
use crate::entry::ConfigEntry;
use crate::export::export;
use crate::schema::Schema;
use crate::scope::{Scope, ScopeIndex};
use crate::secret::Secrets;
use crate::{effective, unknown_fields};

/// The configurations that a listing covers.
enum Selection<'a> {
    All,
    Ids(BTreeSet<&'a str>),
}

impl<'a> Selection<'a> {
    /// Selects a configuration if it has the scope in Kong or in the stored set.
    fn of_scope(
        scope: &Scope,
        stored: &'a ConfigSet,
        kong: &'a KongSnapshot,
        index: &ScopeIndex<'_>,
    ) -> Self {
        let scope = index.resolve_ids(scope);
        let live_ids = kong
            .rows
            .iter()
            .filter(|row| row.scope == scope)
            .map(|row| row.id.as_str());
        let stored_ids = stored
            .entries
            .iter()
            .filter(|entry| index.resolve_ids(&entry.scope) == scope)
            .filter_map(|entry| entry.id.as_deref());
        Self::Ids(live_ids.chain(stored_ids).collect())
    }

    fn has(&self, id: &str) -> bool {
        match self {
            Self::All => true,
            Self::Ids(ids) => ids.contains(id),
        }
    }

    fn has_entry(&self, entry: &ConfigEntry) -> bool {
        self.has(entry.id.as_deref().unwrap_or_default())
    }
}

impl Listing {
    /// The options that list everything, and show secret values.
    pub const UNMASKED: Self = Self {
        with_secrets: true,
        request: None,
        exact_scope: false,
    };

    /// Sorted by plugin and scope.
    pub(super) fn list_configs(
        &self,
        stored: &ConfigSet,
        kong: &KongSnapshot,
        index: &ScopeIndex<'_>,
    ) -> Vec<ListedConfig> {
        // With `exact_scope`, the request's scope also serves as a filter.
        let selection = match &self.request {
            Some(scope) if self.exact_scope => Selection::of_scope(scope, stored, kong, index),
            _ => Selection::All,
        };
        let mut configs = self.list_live(&selection, stored, kong, index);
        configs.extend(self.list_missing(&selection, stored, kong));
        configs
            .sort_by(|a, b| (&a.entry.name, &a.entry.scope).cmp(&(&b.entry.name, &b.entry.scope)));
        configs
    }

    fn list_live(
        &self,
        selection: &Selection<'_>,
        stored: &ConfigSet,
        kong: &KongSnapshot,
        index: &ScopeIndex<'_>,
    ) -> Vec<ListedConfig> {
        let states = find_managed_states(selection, stored, kong);
        let is_effective = match &self.request {
            Some(request) => find_effective(kong, index, request),
            None => HashMap::new(),
        };

        let mut configs = Vec::new();
        for row in kong.rows.iter().filter(|row| selection.has(&row.id)) {
            let Some(entry) = self.export_row(row, kong, index) else {
                continue;
            };
            let id = row.id.as_str();
            configs.push(ListedConfig {
                entry,
                state: states.get(id).copied().unwrap_or(SyncState::Foreign),
                effective: is_effective.get(id).copied(),
                unknown_fields: unknown_fields::select(&row.fields.unpack())
                    .keys()
                    .cloned()
                    .collect(),
            });
        }
        configs
    }

    fn list_missing(
        &self,
        selection: &Selection<'_>,
        stored: &ConfigSet,
        kong: &KongSnapshot,
    ) -> Vec<ListedConfig> {
        let live_ids: BTreeSet<&str> = kong.rows.iter().map(|row| row.id.as_str()).collect();

        let mut configs = Vec::new();
        for entry in &stored.entries {
            let is_in_kong = entry.id.as_deref().is_some_and(|id| live_ids.contains(id));
            if is_in_kong || !selection.has_entry(entry) {
                continue;
            }
            let config = match self.fields_to_mask(kong.schemas.get(&entry.name)) {
                Some(secrets) => secrets.masked_config(entry.config.unpack()),
                None => entry.config.clone(),
            };
            configs.push(ListedConfig {
                entry: ConfigEntry {
                    config,
                    ..entry.clone()
                },
                state: SyncState::Missing,
                effective: None,
                unknown_fields: Vec::new(),
            });
        }
        configs
    }

    /// Describes an entity as a user would, with its id. `None` if the row is no plugin entity.
    pub(super) fn export_row(
        &self,
        row: &Row,
        kong: &KongSnapshot,
        index: &ScopeIndex<'_>,
    ) -> Option<ConfigEntry> {
        let schema = kong.schemas.get(&row.plugin);
        let secrets = self.fields_to_mask(schema);
        let entry = export(&row.fields.unpack(), schema, secrets.as_ref(), index)?;
        Some(ConfigEntry {
            id: Some(row.id.clone()),
            ..entry
        })
    }

    fn fields_to_mask(&self, schema: Option<&Schema>) -> Option<Secrets> {
        (!self.with_secrets).then(|| Secrets::new(schema))
    }
}

/// Compares the stored entries of the plugins that Kong has loaded. Returns the states by id.
fn find_managed_states(
    selection: &Selection<'_>,
    stored: &ConfigSet,
    kong: &KongSnapshot,
) -> HashMap<String, SyncState> {
    let wanted = stored
        .entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| selection.has_entry(entry) && kong.schemas.contains_key(&entry.name))
        .collect();
    let comparison = compare(&ComparisonInput {
        wanted,
        live: &kong.rows,
        schemas: &kong.schemas,
        objects: &kong.objects,
        owned: &stored.owned,
        adopt: false,
        delete: false,
    });

    let ids = stored.ids().into_iter();
    let mut states: HashMap<_, _> = ids.map(|id| (id, SyncState::InSync)).collect();
    for change in &comparison.changes {
        // Losing only kctl's tag is no drift: decK drops it whenever it writes the configuration.
        if !change.only_adds_tag()
            && let Some(state) = states.get_mut(&change.id)
        {
            *state = SyncState::Drift;
        }
    }
    for problem in &comparison.problems {
        if let Some(id) = &stored.entries[problem.entry].id {
            states.insert(id.clone(), SyncState::Invalid);
        }
    }
    states
}

/// For each entity that applies to the request, by id: true if Kong uses it, false if a more
/// specific one of the same plugin overrides it.
fn find_effective<'a>(
    kong: &'a KongSnapshot,
    index: &ScopeIndex<'_>,
    request: &Scope,
) -> HashMap<&'a str, bool> {
    let request = resolve_request(request, kong, index);
    let mut enabled_by_plugin: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in &kong.rows {
        let is_disabled =
            row.fields.unpack().get("enabled").and_then(Value::as_bool) == Some(false);
        if !is_disabled {
            enabled_by_plugin.entry(&row.plugin).or_default().push(row);
        }
    }

    let mut is_effective = HashMap::new();
    for rows in enabled_by_plugin.values() {
        let scopes: Vec<Scope> = rows.iter().map(|row| row.scope.clone()).collect();
        if let Some(ranking) = effective::effective(&scopes, &request) {
            is_effective.insert(rows[ranking.winner].id.as_str(), true);
            for loser in ranking.losers {
                is_effective.insert(rows[loser].id.as_str(), false);
            }
        }
    }
    is_effective
}

/// Turns the names that describe a client's request into ids.
fn resolve_request(
    request: &Scope,
    kong: &KongSnapshot,
    index: &ScopeIndex<'_>,
) -> effective::RequestScope {
    let ids = index.resolve_ids(request);
    let route = kong
        .objects
        .routes
        .iter()
        .find(|route| Some(&route.id) == ids.route.as_ref());
    effective::RequestScope {
        // A request on a route also belongs to that route's service.
        service: ids
            .service
            .or_else(|| Some(route?.service.as_ref()?.id.clone())),
        route: ids.route,
        consumer: ids.consumer,
        consumer_groups: ids.consumer_group.into_iter().collect(),
    }
}
