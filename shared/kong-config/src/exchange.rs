//! What the control plane asks the agent that can reach a Kong, and the answer.
//!
//! The control plane stores a [`ConfigSet`] for each group. A [`Request`] changes it. Only the agent knows the objects that names
//! refer to and the schemas, so the agent combines the two and compares the result with Kong.

mod set;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use kctl_shared::codes::Code;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::PackedJson;
use crate::canonical::minimal;
use crate::compare::{Action, Change, Comparison, Input, Row, compare};
use crate::effective;
use crate::entry::{Entry, Scope};
use crate::export::export;
use crate::problem::EntryProblem;
use crate::schema::Schema;
use crate::scope::{Index, Objects};
use crate::secret::{Secrets, contains_mask};

pub use set::{ConfigSet, Parents};

/// What a comparison needs from Kong besides its plugin entities.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    /// For their schemas.
    pub plugins: BTreeSet<String>,
    /// As entries refer to them.
    pub consumers: BTreeSet<String>,
}

impl<'a> FromIterator<&'a Entry> for Needs {
    fn from_iter<T: IntoIterator<Item = &'a Entry>>(entries: T) -> Self {
        let mut needs = Self::default();
        for entry in entries {
            needs.plugins.insert(entry.name.clone());
            needs.consumers.extend(entry.scope.consumer.clone());
        }
        needs
    }
}

/// What a Kong has.
#[derive(Clone, Debug, Default)]
pub struct KongSnapshot {
    /// The rows of `GET /plugins`.
    pub rows: Vec<Row>,
    /// By plugin name.
    pub schemas: BTreeMap<String, Schema>,
    pub objects: Objects,
    /// It has no database: its entities come from a declarative configuration.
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
    /// Adds a row of `GET /plugins` without what it has by default, which is most of it, and without its dates.
    pub fn add_row(&mut self, row: &Value) {
        self.digest = self.digest.wrapping_add(row_digest(row));
        let schema = row
            .get("name")
            .and_then(Value::as_str)
            .and_then(|name| self.schemas.get(name));
        let config = row.get("config").and_then(Value::as_object);
        let config = match (schema, config) {
            (Some(schema), Some(config)) => Some(Value::Object(minimal(schema, config))),
            _ => row.get("config").cloned(),
        };
        let is_left_out = |name: &str| matches!(name, "config" | "created_at" | "updated_at");
        let fields = row.as_object().into_iter().flatten();
        let fields = fields.filter(|(name, value)| !is_left_out(name) && !value.is_null());
        let fields = fields.map(|(name, value)| (name.clone(), value.clone()));
        self.rows.extend(Row::new(
            fields
                .chain(config.map(|config| ("config".to_owned(), config)))
                .collect(),
        ));
    }

    /// Adds these to the secret fields that the schemas mark.
    pub fn mark_secret(&mut self, fields: &BTreeMap<String, BTreeSet<String>>) {
        for (plugin, paths) in fields {
            if let Some(schema) = self.schemas.get_mut(plugin) {
                schema.secrets.extend(paths.iter().cloned());
            }
        }
    }
}

/// A change of a set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// Each replaces the stored entry of the same plugin and scope, or of the same id.
    pub entries: Vec<Entry>,
    /// Ids of entries to drop.
    pub delete: BTreeSet<String>,
    /// Drop all other stored entries that have all these tags.
    pub prune: Option<BTreeSet<String>>,
    /// Take over entities that kctl does not manage.
    pub adopt: bool,
    /// For entries of an earlier revision, whose objects can have other names by now.
    #[serde(default)]
    pub parents: Option<Parents>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Question {
    pub stored: ConfigSet,
    pub request: Request,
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
    /// The caller may not read secrets, so the answer must not depend on their values. Needs an agent of feature level 3.
    #[serde(default)]
    pub blind: bool,
}

/// Asks for all configurations in Kong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    pub with_secrets: bool,
    /// Say which configurations Kong uses for a request of this scope.
    pub request: Option<Scope>,
}

impl Listing {
    /// The fields to mask.
    fn secrets(&self, schema: Option<&Schema>) -> Secrets {
        if self.with_secrets {
            Secrets::NONE
        } else {
            Secrets::new(schema)
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// Entries of the request have their position as number; stored entries follow.
    pub comparison: Comparison,
    /// The set as the request changes it.
    pub set: ConfigSet,
    pub listed: Vec<ListedConfig>,
    /// Secret fields of the question that their plugins do not have.
    #[serde(default)]
    pub unknown_secrets: Vec<String>,
    /// Changes with every change of a configuration in Kong; 0 if unknown.
    #[serde(default)]
    pub digest: u64,
    /// Ids of the stored entries that Kong cannot have now. Only the agent needs them.
    #[serde(skip)]
    pub unusable: BTreeSet<String>,
}

/// One configuration, in Kong or only stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedConfig {
    pub entry: Entry,
    pub state: State,
    /// Kong uses it for the request of the listing; `false`: another one of the same plugin overrides it.
    pub effective: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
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

/// Compares the entries that can be compared. An entry numbered `from` or higher that has a problem is set aside: it comes back
/// with the problem, and its entity stays as it is.
pub fn compare_usable(
    mut wanted: Vec<(usize, &Entry)>,
    from: usize,
    owned: &BTreeSet<String>,
    kong: &KongSnapshot,
    adopt: bool,
) -> (Comparison, BTreeMap<usize, EntryProblem>) {
    let mut owned = owned.clone();
    let mut set_aside = BTreeMap::new();
    loop {
        let comparison = compare(&Input {
            wanted: wanted.clone(),
            live: &kong.rows,
            schemas: &kong.schemas,
            objects: &kong.objects,
            owned: &owned,
            adopt,
            delete: true,
        });
        let found = comparison
            .problems
            .iter()
            .filter(|problem| problem.entry >= from);
        let found: BTreeMap<usize, EntryProblem> = found
            .map(|problem| (problem.entry, problem.clone()))
            .collect();
        if found.is_empty() {
            return (comparison, set_aside);
        }
        wanted.retain(|(number, entry)| {
            let stays = !found.contains_key(number);
            if let Some(id) = entry.id.as_ref().filter(|_| !stays) {
                owned.remove(id);
            }
            stays
        });
        set_aside.extend(found);
    }
}

impl Question {
    pub fn needs(&self) -> Needs {
        let mut needs: Needs = self
            .stored
            .entries
            .iter()
            .chain(&self.request.entries)
            .collect();
        needs.plugins.extend(self.secrets.keys().cloned());
        let earlier = self.request.parents.iter().flat_map(Parents::values);
        let scopes = self
            .list
            .iter()
            .flat_map(|listing| &listing.request)
            .chain(earlier);
        needs
            .consumers
            .extend(scopes.filter_map(|scope| scope.consumer.clone()));
        needs
    }

    /// The first requested entry with a secret value, if the caller may not compare one: that would confirm a guess.
    pub fn guess(&self, kong: &KongSnapshot) -> Option<&Entry> {
        self.request
            .entries
            .iter()
            .filter(|_| self.blind)
            .find(|entry| {
                let body = serde_json::json!({ "config": entry.config.to_value() });
                kong.schemas
                    .get(&entry.name)
                    .is_some_and(|schema| Secrets::new(Some(schema)).is_revealed_in(&body))
            })
    }

    pub fn answer(mut self, kong: &KongSnapshot) -> Answer {
        let index = Index::new(&kong.objects);
        self.locate(kong, &index);
        let whole = self.fit(kong);

        let requested = self.request.entries.len();
        let entries: Vec<&Entry> = self
            .request
            .entries
            .iter()
            .chain(self.kept(&index))
            .collect();
        // Stored entries that Kong cannot have now must not keep a request about others from being applied.
        let wanted = entries.iter().copied().enumerate().collect();
        let (mut comparison, set_aside) = compare_usable(
            wanted,
            requested,
            &self.stored.owned,
            kong,
            self.request.adopt || self.only_shown,
        );
        if self.only_shown {
            // Only kctl's own configurations have its tag.
            comparison
                .changes
                .iter_mut()
                .for_each(|change| change.fields.retain(|field| field.path != "tags"));
            comparison
                .changes
                .retain(|change| change.action != Action::Update || !change.fields.is_empty());
        }
        // What others changed in the remaining stored entries is drift, not a part of this request.
        let kept: BTreeSet<&str> = entries[requested..]
            .iter()
            .filter_map(|e| e.id.as_deref())
            .collect();
        comparison.changes.retain(|change| match change.entry {
            Some(_) if change.only_adds_tag() && self.stored.owned.contains(&change.id) => false,
            Some(number) => number < requested,
            None => !kept.contains(change.id.as_str()),
        });
        comparison.unchanged = requested.saturating_sub(
            comparison
                .changes
                .iter()
                .filter(|change| change.entry.is_some())
                .count(),
        );
        let mut set = self.changed(&entries, &comparison, kong, &index);
        set.carry_over(&whole, kong);
        // Kong deletes a plugin entity together with the object that it is limited to.
        let gone = set_aside
            .iter()
            .filter(|(_, problem)| problem.code == Code::CONFIG_REFERENCE_UNKNOWN);
        let gone: BTreeSet<_> = gone.map(|(number, _)| &entries[*number].id).collect();
        // An entity that is still there has an object that kctl may not read.
        let is_live = |entry: &Entry| {
            kong.rows
                .iter()
                .any(|row| Some(&row.id) == entry.id.as_ref())
        };
        set.forget(|entry| gone.contains(&entry.id) && !is_live(entry));

        let listed = self
            .list
            .as_ref()
            .map(|listing| self.listed(kong, &index, listing))
            .unwrap_or_default();
        let unknown = |(plugin, paths): (&String, &BTreeSet<String>)| {
            let schema = kong.schemas.get(plugin);
            let unknown = paths
                .iter()
                .filter(|path| schema.is_some_and(|schema| !schema.has(path)));
            unknown
                .map(|path| format!("{plugin} has no field {path}"))
                .collect::<Vec<_>>()
        };
        let unknown_secrets = self.secrets.iter().flat_map(unknown).collect();
        let unusable = set_aside
            .keys()
            .filter_map(|number| entries[*number].id.clone())
            .collect();
        Answer {
            comparison,
            set,
            listed,
            unknown_secrets,
            digest: 0,
            unusable,
        }
    }

    /// Follows renamed objects, and gives up entries whose place others have taken.
    fn locate(&mut self, kong: &KongSnapshot, index: &Index<'_>) {
        let located = self.stored.located(kong);
        let taken = &self.stored.owned - &located.owned;
        self.stored = located;
        self.stored
            .forget(|entry| entry.id.as_ref().is_some_and(|id| taken.contains(id)));

        if let Some(parents) = &self.request.parents {
            set::follow_renames(&mut self.request.entries, parents, kong, index);
        }
    }

    /// Fits the entries that kctl has stored to the running releases. Returns the whole configurations of those that lose
    /// values, by id. A user's new entry stays unchanged, because an unknown field there is a mistake.
    fn fit(&mut self, kong: &KongSnapshot) -> BTreeMap<String, PackedJson> {
        let mut whole = BTreeMap::new();
        let is_earlier_revision = self.request.parents.is_some();
        let earlier = if is_earlier_revision {
            &mut self.request.entries[..]
        } else {
            &mut []
        };
        for entry in self.stored.entries.iter_mut().chain(earlier) {
            let id = entry.id.clone().unwrap_or_default();
            match entry.fit(&kong.schemas) {
                Some(config) => whole.insert(id, config),
                None => whole.remove(&id),
            };
        }
        whole
    }

    /// The stored entries that the request neither replaces nor drops.
    fn kept(&self, index: &Index<'_>) -> Vec<&Entry> {
        let Request {
            entries,
            delete,
            prune,
            ..
        } = &self.request;
        let scopes: BTreeSet<_> = entries
            .iter()
            .map(|e| (e.name.as_str(), index.resolved(&e.scope)))
            .collect();
        let ids: BTreeSet<_> = entries.iter().filter_map(|e| e.id.as_deref()).collect();
        let stays = |e: &&Entry| {
            let id = e.id.as_deref().unwrap_or_default();
            let replaced =
                ids.contains(id) || scopes.contains(&(e.name.as_str(), index.resolved(&e.scope)));
            let pruned = prune.as_ref().is_some_and(|tags| tags.is_subset(&e.tags));
            !(replaced || pruned || delete.contains(id))
        };
        self.stored.entries.iter().filter(stays).collect()
    }

    /// The set with the ids that the comparison gave, and with Kong's values in place of masks.
    fn changed(
        &self,
        entries: &[&Entry],
        comparison: &Comparison,
        kong: &KongSnapshot,
        index: &Index<'_>,
    ) -> ConfigSet {
        let live: HashMap<&str, &Row> =
            kong.rows.iter().map(|row| (row.id.as_str(), row)).collect();
        let written: HashMap<&str, &PackedJson> = comparison
            .changes
            .iter()
            .filter_map(|change| Some((change.id.as_str(), change.body.as_ref()?)))
            .collect();
        let complete = Listing {
            with_secrets: true,
            request: None,
        };
        let mut set = ConfigSet {
            entries: Vec::with_capacity(entries.len()),
            ..self.stored.clone()
        };
        for Change { id, action, .. } in &comparison.changes {
            set.changed.insert(id.clone());
            if *action == Action::Delete {
                set.owned.insert(id.clone());
            } else if !live.contains_key(id.as_str()) {
                set.created.insert(id.clone());
            }
        }

        for (number, entry) in entries.iter().enumerate() {
            let mut entry = Entry::clone(entry);
            if let Some(id) = comparison.ids.get(&number) {
                entry.id = Some(id.clone());
                if !entry.scope.is_global() {
                    set.parents.insert(id.clone(), index.resolved(&entry.scope));
                }
                if kong.declarative {
                    entry.scope = index.portable(&entry.scope);
                }
                if set.owned.insert(id.clone())
                    && let Some(before) = live
                        .get(id.as_str())
                        .and_then(|row| from_row(row, index, kong, &complete))
                {
                    set.adopted.insert(id.clone(), before);
                }
                // The body that kctl writes has no masks. Without a change, Kong has the complete values.
                let complete = written
                    .get(id.as_str())
                    .copied()
                    .or(live.get(id.as_str()).map(|row| &row.fields));
                if contains_mask(&entry.config.to_value())
                    && let Some(Value::Object(config)) =
                        complete.and_then(|body| body.unpack().remove("config"))
                {
                    entry.config = config.into();
                }
            }
            set.entries.push(entry);
        }
        set
    }

    fn listed(
        &self,
        kong: &KongSnapshot,
        index: &Index<'_>,
        listing: &Listing,
    ) -> Vec<ListedConfig> {
        let stored = self
            .stored
            .entries
            .iter()
            .enumerate()
            .filter(|(_, e)| kong.schemas.contains_key(&e.name));
        let stored = compare(&Input {
            wanted: stored.collect(),
            live: &kong.rows,
            schemas: &kong.schemas,
            objects: &kong.objects,
            owned: &self.stored.owned,
            adopt: false,
            delete: false,
        });

        let changed = stored
            .changes
            .iter()
            .filter(|change| !change.only_adds_tag());
        let changed: BTreeSet<&str> = changed.map(|change| change.id.as_str()).collect();
        let problems = stored
            .problems
            .iter()
            .filter_map(|p| self.stored.entries.get(p.entry)?.id.as_deref());
        let invalid: BTreeSet<&str> = problems.collect();
        let ours: BTreeSet<&str> = self
            .stored
            .entries
            .iter()
            .filter_map(|e| e.id.as_deref())
            .collect();
        let used = listing
            .request
            .as_ref()
            .map(|r| used(kong, index, r))
            .unwrap_or_default();

        let mut listed = Vec::new();
        for row in &kong.rows {
            let id = row.id.as_str();
            let state = match (ours.contains(id), changed.contains(id)) {
                (false, _) => State::Foreign,
                _ if invalid.contains(id) => State::Invalid,
                (true, true) => State::Drift,
                (true, false) => State::InSync,
            };
            let Some(entry) = from_row(row, index, kong, listing) else {
                continue;
            };
            listed.push(ListedConfig {
                entry,
                state,
                effective: used.get(id).copied(),
            });
        }

        let there: BTreeSet<&str> = kong.rows.iter().map(|row| row.id.as_str()).collect();
        let missing = self
            .stored
            .entries
            .iter()
            .filter(|e| e.id.as_deref().is_none_or(|id| !there.contains(id)));
        listed.extend(missing.map(|entry| {
            let config = listing
                .secrets(kong.schemas.get(&entry.name))
                .masked_config(entry.config.unpack());
            ListedConfig {
                entry: Entry {
                    config,
                    ..entry.clone()
                },
                state: State::Missing,
                effective: None,
            }
        }));

        listed
            .sort_by(|a, b| (&a.entry.name, &a.entry.scope).cmp(&(&b.entry.name, &b.entry.scope)));
        listed
    }
}

/// For each entity that applies to the request, by id: whether Kong uses it, or a more specific one of the same plugin.
fn used<'a>(kong: &'a KongSnapshot, index: &Index<'_>, request: &Scope) -> HashMap<&'a str, bool> {
    let ids = index.resolved(request);
    let route = kong
        .objects
        .routes
        .iter()
        .find(|route| Some(&route.id) == ids.route.as_ref());
    let request = effective::Request {
        service: ids
            .service
            .or_else(|| Some(route?.service.as_ref()?.id.clone())),
        route: ids.route,
        consumer: ids.consumer,
        consumer_groups: ids.consumer_group.into_iter().collect(),
    };
    let mut plugins: BTreeMap<&str, Vec<(&str, Scope)>> = BTreeMap::new();
    for row in &kong.rows {
        if row.fields.unpack().get("enabled").and_then(Value::as_bool) != Some(false) {
            plugins
                .entry(&row.plugin)
                .or_default()
                .push((&row.id, row.scope.clone()));
        }
    }
    let mut used = HashMap::new();
    for rows in plugins.values() {
        let scopes: Vec<Scope> = rows.iter().map(|(_, scope)| scope.clone()).collect();
        if let Some(found) = effective::effective(&scopes, &request) {
            used.insert(rows[found.winner].0, true);
            used.extend(found.losers.into_iter().map(|loser| (rows[loser].0, false)));
        }
    }
    used
}

/// Describes an entity as a user would, with its id.
fn from_row(row: &Row, index: &Index<'_>, kong: &KongSnapshot, listing: &Listing) -> Option<Entry> {
    let schema = kong.schemas.get(&row.plugin);
    let entry = export(
        &row.fields.unpack(),
        schema,
        &listing.secrets(schema),
        index,
    )?;
    Some(Entry {
        id: Some(row.id.clone()),
        ..entry
    })
}

#[cfg(test)]
mod tests;
