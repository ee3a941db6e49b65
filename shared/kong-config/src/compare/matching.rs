//! Pairs the entries that the user wants with the live entities in Kong.
//!
//! An *entry* is a plugin configuration that the user wants, and an *entity* is one that Kong has.
//! Their *scope* is the service, route or consumer that they are limited to. kctl changes only the
//! entities that it already manages (`owned`), unless the user lets it adopt others.
//!
//! Kong allows each id, each instance name, and each plugin and scope only once. Three steps keep
//! to that; each drops the entries that conflict, and reports them as problems:
//!
//! 1. [`resolve_entries`] validates the entries, and rejects duplicates among them.
//! 2. [`match_entities`] finds each entry's live entity and id, and the entities to delete.
//! 3. [`reject_taken_instance_names`] rejects instance names that are taken.

use std::collections::{HashMap, HashSet};

use kctl_protocol::codes::Code;

use super::live::{Row, RowIndex};
use super::resolve::{ResolvedEntry, resolve};
use super::{ComparisonInput, derived_id};
use crate::problem::EntryProblem;
use crate::scope::{Scope, ScopeIndex};

/// The field of a problem that concerns the entry as a whole.
const WHOLE_ENTRY: &str = "";

/// The entries without problems, one for each scope.
pub(super) struct ResolvedEntries<'a> {
    all: Vec<ResolvedEntry<'a>>,
    /// The plugins with an entry that was rejected as invalid or for repeating an id. None of their
    /// entities is deleted as unwanted, because the rejected entry may have been meant to describe
    /// it.
    unresolved_plugins: HashSet<&'a str>,
}

/// An entry with the entity that it will have.
pub(super) struct Match<'a> {
    pub wanted: ResolvedEntry<'a>,
    /// The live entity of the same scope.
    pub live: Option<&'a Row>,
    /// The id that the entity has once the changes are applied.
    pub id: String,
}

pub(super) struct Matches<'a> {
    pub all: Vec<Match<'a>>,
    /// Ids of the live entities to delete.
    pub to_delete: HashSet<&'a str>,
}

impl Match<'_> {
    /// Whether the live entity has the right id. Otherwise it is deleted and created again.
    pub fn keeps_id(&self) -> bool {
        self.live.is_some_and(|live| live.id == self.id)
    }
}

/// Validates the entries. Of two with the same scope or id, the later one gets the problem.
pub(super) fn resolve_entries<'a>(
    input: &ComparisonInput<'a>,
    objects: &ScopeIndex,
    problems: &mut Vec<EntryProblem>,
) -> ResolvedEntries<'a> {
    let mut numbered_entries = input.wanted.clone();
    numbered_entries.sort_by_key(|(index, _)| *index);
    let mut entries = ResolvedEntries {
        all: Vec::new(),
        unresolved_plugins: HashSet::new(),
    };
    let mut first_by_scope: HashMap<(&str, Scope), usize> = HashMap::new();
    let mut first_by_id: HashMap<String, usize> = HashMap::new();

    for (index, entry) in numbered_entries {
        let wanted = match resolve(input, objects, index, entry) {
            Ok(wanted) => wanted,
            Err(entry_problems) => {
                entries.unresolved_plugins.insert(&entry.name);
                problems.extend(entry_problems);
                continue;
            }
        };

        let first = *first_by_scope
            .entry((&entry.name, wanted.scope.clone()))
            .or_insert(index);
        if first != index {
            problems.push(scope_repeated(&wanted, first));
            continue;
        }

        if let Some(id) = &wanted.id {
            let first = *first_by_id.entry(id.clone()).or_insert(index);
            if first != index {
                entries.unresolved_plugins.insert(&entry.name);
                problems.push(id_repeated(&wanted, first));
                continue;
            }
        }

        entries.all.push(wanted);
    }
    entries
}

/// Gives each entry its id, and finds the live entities to delete.
pub(super) fn match_entities<'a>(
    input: &ComparisonInput<'a>,
    live: &RowIndex<'a>,
    entries: ResolvedEntries<'a>,
    problems: &mut Vec<EntryProblem>,
) -> Matches<'a> {
    let requested_ids: HashSet<String> = entries
        .all
        .iter()
        .filter_map(|wanted| wanted.id.clone())
        .collect();
    let mut matches = Matches {
        all: Vec::new(),
        to_delete: HashSet::new(),
    };
    // The live entities that have the plugin and scope of an entry.
    let mut described_ids: HashSet<&str> = HashSet::new();

    for wanted in entries.all {
        let entity_in_scope = live.by_scope(&wanted.entry.name, &wanted.scope);
        if let Some(entity) = entity_in_scope {
            described_ids.insert(&entity.id);
            if !input.owned.contains(&entity.id) && !input.adopt {
                problems.push(scope_not_owned(&wanted, entity));
                continue;
            }
        }

        let id = choose_id(&wanted, entity_in_scope, live, &requested_ids);
        let pair = Match {
            wanted,
            live: entity_in_scope,
            id,
        };
        if pair.keeps_id() {
            matches.all.push(pair);
        } else {
            add_creation(pair, input, live, &mut matches, problems);
        }
    }

    // On request, also delete the owned entities that no entry describes.
    if input.delete {
        let unwanted = live.all.iter().filter(|entity| {
            input.owned.contains(&entity.id)
                && !described_ids.contains(entity.id.as_str())
                && !entries.unresolved_plugins.contains(entity.plugin.as_str())
        });
        matches
            .to_delete
            .extend(unwanted.map(|entity| entity.id.as_str()));
    }
    matches
}

/// Adds a pair whose entity has to be created, and deletes the live entities that are in its way.
fn add_creation<'a>(
    pair: Match<'a>,
    input: &ComparisonInput<'a>,
    live: &RowIndex<'a>,
    matches: &mut Matches<'a>,
    problems: &mut Vec<EntryProblem>,
) {
    // An entity of another scope may have the id. If an entry describes that entity, `choose_id`
    // gives it a new id, under which it is re-created.
    if let Some(entity_with_id) = live.by_id(&pair.id) {
        if !input.owned.contains(&entity_with_id.id) {
            problems.push(id_not_owned(&pair.wanted, entity_with_id));
            return;
        }
        matches.to_delete.insert(&entity_with_id.id);
    }
    // The entity of the same scope has another id, and Kong cannot change an id.
    if let Some(entity_in_scope) = pair.live {
        matches.to_delete.insert(&entity_in_scope.id);
    }
    matches.all.push(pair);
}

/// Prefers the id that the entry requests, then that of its live entity, then a derived one. The
/// live entity loses its id if another entry requests that.
fn choose_id(
    wanted: &ResolvedEntry,
    entity_in_scope: Option<&Row>,
    live: &RowIndex,
    requested_ids: &HashSet<String>,
) -> String {
    match (&wanted.id, entity_in_scope) {
        (Some(id), _) => id.clone(),
        (None, Some(entity)) if !requested_ids.contains(&entity.id) => entity.id.clone(),
        (None, _) => derived_id(&wanted.entry.name, &wanted.scope, |id| {
            live.by_id(id).is_some() || requested_ids.contains(id)
        }),
    }
}

/// Drops and reports each entry whose instance name belongs to another entity or an earlier entry.
pub(super) fn reject_taken_instance_names<'a>(
    live: &RowIndex<'a>,
    matches: &mut Matches<'a>,
    problems: &mut Vec<EntryProblem>,
) {
    let holder_by_name = find_kept_instance_names(live, matches);
    let mut first_by_name: HashMap<&str, usize> = HashMap::new();
    for pair in std::mem::take(&mut matches.all) {
        let ResolvedEntry { index, entry, .. } = pair.wanted;
        if let Some(name) = entry.instance_name.as_deref() {
            if let Some(id) = holder_by_name.get(name) {
                let message =
                    format!("another configuration in Kong has the instance name `{name}` ({id})");
                problems.push(name_taken(index, message));
                continue;
            }
            let first = *first_by_name.entry(name).or_insert(index);
            if first != index {
                let message = format!("another entry has the instance name `{name}`");
                problems.push(name_taken(index, message).with_other(first));
                continue;
            }
        }
        matches.all.push(pair);
    }
}

/// Maps the instance name of each entity that is neither deleted nor rewritten to the entity's id.
fn find_kept_instance_names<'a>(
    live: &'a RowIndex<'_>,
    matches: &Matches<'_>,
) -> HashMap<&'a str, &'a str> {
    let described_ids: HashSet<&str> = matches
        .all
        .iter()
        .filter_map(|pair| Some(pair.live?.id.as_str()))
        .collect();

    let mut holder_by_name = HashMap::new();
    for entity in live.all {
        let id = entity.id.as_str();
        let is_untouched = !matches.to_delete.contains(id) && !described_ids.contains(id);
        if is_untouched && let Some(name) = entity.instance_name.as_deref() {
            holder_by_name.insert(name, id);
        }
    }
    holder_by_name
}

fn scope_not_owned(wanted: &ResolvedEntry, entity: &Row) -> EntryProblem {
    let message = format!(
        "Kong has a configuration of `{}` for this scope that kctl does not manage ({})",
        wanted.entry.name, entity.id
    );
    EntryProblem::new(Code::CONFIG_NOT_OURS, wanted.index, WHOLE_ENTRY, message)
}

fn id_not_owned(wanted: &ResolvedEntry, holder: &Row) -> EntryProblem {
    let message = format!(
        "a configuration of `{}` that kctl does not manage has this id",
        holder.plugin
    );
    EntryProblem::new(Code::CONFIG_ID_TAKEN, wanted.index, "id", message)
}

fn scope_repeated(wanted: &ResolvedEntry, first: usize) -> EntryProblem {
    let plugin = &wanted.entry.name;
    let message = format!("another entry configures `{plugin}` for the same scope");
    EntryProblem::new(Code::CONFIG_SCOPE_TWICE, wanted.index, WHOLE_ENTRY, message)
        .with_other(first)
}

fn id_repeated(wanted: &ResolvedEntry, first: usize) -> EntryProblem {
    let message = "another entry has the same id".to_owned();
    EntryProblem::new(Code::CONFIG_ID_TAKEN, wanted.index, "id", message).with_other(first)
}

fn name_taken(entry: usize, message: String) -> EntryProblem {
    let code = Code::CONFIG_INSTANCE_NAME_TAKEN;
    EntryProblem::new(code, entry, "instance_name", message)
}
