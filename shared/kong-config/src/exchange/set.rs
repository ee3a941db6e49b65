//! The configurations that kctl manages in a group, and which entities in Kong are therefore its
//! own.
//!
//! kctl owns an entity by its id. Kong may have changed since the set was stored, so every
//! comparison starts with [`ConfigSet::align_with_kong`]. It follows renamed services, routes and
//! consumers (*objects*), and disowns planned ids that another tool has used first.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::KongSnapshot;
use crate::PackedJson;
use crate::compare::has_tag;
use crate::declarative::Edit;
use crate::entry::{Entry, Scope};
use crate::fit::carry_over;
use crate::scope::{Index, ScopeKind};

/// By the id of a configuration: the ids of the objects that it is limited to.
pub type Parents = BTreeMap<String, Scope>;

/// One revision of a group's configurations. Every entry has an id.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigSet {
    pub entries: Vec<Entry>,
    /// Ids that kctl manages in Kong: those of the entries, and those of entities to delete.
    pub owned: BTreeSet<String>,
    /// Ids of the entities that differ from the last revision that Kong had. An agent writes only
    /// these, unless it restores what others changed.
    #[serde(default)]
    pub changed: BTreeSet<String>,
    /// Ids that kctl still has to create, for scopes that were free when it planned that.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub created: BTreeSet<String>,
    /// The entities that Kong had before kctl managed them, by id, as they were then. An undo
    /// restores them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub adopted: BTreeMap<String, Entry>,
    /// What the names in the entries meant when they were stored.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parents: Parents,
}

impl ConfigSet {
    /// Drops entries. Their entities in Kong stay as they are.
    pub fn forget(&mut self, is_gone: impl Fn(&Entry) -> bool) {
        for id in self
            .entries
            .extract_if(.., |entry| is_gone(entry))
            .filter_map(|entry| entry.id)
        {
            self.owned.remove(&id);
            self.changed.remove(&id);
            self.created.remove(&id);
            self.adopted.remove(&id);
            self.parents.remove(&id);
        }
    }

    /// Records that Kong has this revision. kctl then disowns the deleted ids, because other tools
    /// can use them again.
    /// `was_refused` tells which ids Kong rejected; those still have to be created.
    pub fn mark_applied(&mut self, was_refused: impl Fn(&str) -> bool) {
        self.owned = self.ids();
        self.changed.clear();
        self.created.retain(|id| was_refused(id));
        self.parents.retain(|id, _| self.owned.contains(id));
    }

    /// The set as it applies to this Kong now. Every comparison starts with it, so that no write
    /// reaches an entity of others.
    pub fn align_with_kong(&self, kong: &KongSnapshot) -> Self {
        let mut set = self.clone();
        let index = Index::new(&kong.objects);
        follow_renames(&mut set.entries, &self.parents, kong, &index);

        // Ids are derived from the scope, so an entity that others created since the plan can have
        // the planned id.
        for row in kong
            .rows
            .iter()
            .filter(|row| self.created.contains(&row.id) && !has_tag(&row.fields.unpack()))
        {
            set.owned.remove(&row.id);
        }

        // Without a database, an adopted entity can have another id on each node, so it is
        // recognized by its plugin and scope.
        if kong.declarative {
            let adopted_scopes: BTreeSet<_> = set
                .entries
                .iter()
                .filter(|entry| self.is_adopted(entry))
                .map(|entry| (&entry.name, index.resolve_ids(&entry.scope)))
                .collect();
            for row in &kong.rows {
                if adopted_scopes.contains(&(&row.plugin, row.scope.clone())) {
                    set.owned.insert(row.id.clone());
                }
            }
        }
        set
    }

    fn is_adopted(&self, entry: &Entry) -> bool {
        entry
            .id
            .as_ref()
            .is_some_and(|id| self.adopted.contains_key(id) && !self.created.contains(id))
    }

    /// The edit that gives a declarative file this set, without the plugins in `except`. Entries
    /// whose id is not usable stay as the file has them.
    pub fn build_edit(
        &self,
        kong: &KongSnapshot,
        except: &BTreeSet<String>,
        is_usable: impl Fn(&str) -> bool,
    ) -> Edit {
        let index = Index::new(&kong.objects);
        let mut edit = Edit {
            created: self.created.clone(),
            delete: &self.owned - &self.ids(),
            schemas: kong.schemas.clone(),
            ..Edit::default()
        };
        for entry in &self.entries {
            let Some(id) = &entry.id else { continue };
            if except.contains(&entry.name) {
                edit.withdraw.insert(id.clone(), entry.name.clone());
            } else if is_usable(id) {
                edit.put.push(Entry {
                    scope: index.to_portable(&entry.scope),
                    ..entry.clone()
                });
            }
        }
        edit
    }

    /// Whether both sets have the same entries, in any order.
    pub fn has_entries_of(&self, other: &Self) -> bool {
        let by_id: HashMap<_, _> = other
            .entries
            .iter()
            .map(|entry| (&entry.id, entry))
            .collect();
        self.entries.len() == other.entries.len()
            && self
                .entries
                .iter()
                .all(|entry| by_id.get(&entry.id) == Some(&entry))
    }

    /// Restores the values whose fields the running releases lack. `whole_configs` has the entries'
    /// configurations before they were fitted, by id.
    pub(super) fn carry_over(
        &mut self,
        whole_configs: &BTreeMap<String, PackedJson>,
        kong: &KongSnapshot,
    ) {
        for entry in &mut self.entries {
            let former = entry.id.as_ref().and_then(|id| whole_configs.get(id));
            if let Some(former) = former
                && let Some(schema) = kong.schemas.get(&entry.name)
            {
                let mut config = entry.config.unpack();
                carry_over(schema, &former.unpack(), &mut config);
                entry.config = config.into();
            }
        }
    }

    fn ids(&self) -> BTreeSet<String> {
        self.entries
            .iter()
            .filter_map(|entry| entry.id.clone())
            .collect()
    }
}

/// Updates the scopes of entries whose objects were renamed in Kong.
///
/// An entry's object is the one with the stored id, else the one with its name, else the one that
/// its live entity is attached to.
pub(super) fn follow_renames(
    entries: &mut [Entry],
    parents: &Parents,
    kong: &KongSnapshot,
    index: &Index,
) {
    let rows: HashMap<_, _> = kong.rows.iter().map(|row| (&row.id, row)).collect();
    for entry in entries {
        let Some(id) = &entry.id else { continue };
        for part in ScopeKind::ALL {
            let Some(reference) = entry.scope.get(part) else {
                continue;
            };
            let id_by_name = index.find(part, reference).ok();
            let stored_id = parents
                .get(id)
                .and_then(|scope| index.find(part, scope.get(part)?).ok());
            // Without a database, a renamed object can have a new id too.
            let live_id = rows
                .get(id)
                .filter(|row| row.plugin == entry.name)
                .and_then(|row| row.scope.get(part));
            if let Some(object_id) = stored_id.or(id_by_name).or(live_id)
                && Some(object_id) != id_by_name
            {
                entry
                    .scope
                    .set(part, Some(index.reference(part, object_id)));
            }
        }
    }
}
