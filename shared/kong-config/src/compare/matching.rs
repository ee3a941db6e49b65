//! Matches wanted entries with live entities.

use std::collections::{HashMap, HashSet};

use kctl_shared::codes::Code;

use super::live::{Entities, Row};
use super::resolve::{ResolvedEntry, resolve};
use super::{Input, derived_id};
use crate::entry::Scope;
use crate::problem::EntryProblem;
use crate::scope::Index;

/// The entries without problems, one for each scope.
pub(super) struct ResolvedEntries<'a> {
    all: Vec<ResolvedEntry<'a>>,
    /// Plugins with an entry whose scope is not certain. Their entities are not deleted: one of them could be meant.
    uncertain: HashSet<&'a str>,
}

/// An entry with the entity that it will have.
pub(super) struct Match<'a> {
    pub claim: ResolvedEntry<'a>,
    /// The live entity of the same scope.
    pub live: Option<&'a Row>,
    pub id: String,
}

pub(super) struct Matches<'a> {
    pub all: Vec<Match<'a>>,
    /// Ids of the live entities to delete.
    pub gone: HashSet<&'a str>,
}

impl Match<'_> {
    /// Whether the live entity has the right id. Otherwise it is deleted and created again.
    pub fn keeps_id(&self) -> bool {
        self.live.is_some_and(|live| live.id == self.id)
    }
}

pub(super) fn claims<'a>(
    input: &Input<'a>,
    objects: &Index,
    problems: &mut Vec<EntryProblem>,
) -> ResolvedEntries<'a> {
    let mut wanted = input.wanted.clone();
    wanted.sort_by_key(|(index, _)| *index);
    let mut claims = ResolvedEntries {
        all: Vec::new(),
        uncertain: HashSet::new(),
    };
    let mut scopes: HashMap<(&str, Scope), usize> = HashMap::new();
    let mut ids: HashMap<String, usize> = HashMap::new();

    for (index, entry) in wanted {
        let claim = match resolve(input, objects, index, entry) {
            Ok(claim) => claim,
            Err(found) => {
                claims.uncertain.insert(&entry.name);
                problems.extend(found);
                continue;
            }
        };

        let first = *scopes
            .entry((&entry.name, claim.scope.clone()))
            .or_insert(index);
        if first != index {
            let message = format!(
                "another entry configures `{}` for the same scope",
                entry.name
            );
            problems.push(twice(Code::CONFIG_SCOPE_TWICE, index, first, "", message));
            continue;
        }

        if let Some(id) = &claim.id {
            let first = *ids.entry(id.clone()).or_insert(index);
            if first != index {
                claims.uncertain.insert(&entry.name);
                problems.push(twice(
                    Code::CONFIG_ID_TAKEN,
                    index,
                    first,
                    "id",
                    "another entry has the same id".into(),
                ));
                continue;
            }
        }

        claims.all.push(claim);
    }
    claims
}

/// Gives each entry its id, and finds the live entities to delete.
pub(super) fn assign<'a>(
    input: &Input<'a>,
    live: &Entities<'a>,
    claims: ResolvedEntries<'a>,
    problems: &mut Vec<EntryProblem>,
) -> Matches<'a> {
    let is_owned = |live: &Row| input.owned.contains(live.id.as_str());
    let asked: HashSet<String> = claims
        .all
        .iter()
        .filter_map(|claim| claim.id.clone())
        .collect();
    let mut matches = Matches {
        all: Vec::new(),
        gone: HashSet::new(),
    };
    let mut described: HashSet<&str> = HashSet::new();

    for claim in claims.all {
        let found = live.by_scope(&claim.entry.name, &claim.scope);
        described.extend(found.map(|found| found.id.as_str()));
        let mut problem = |code, field, message| {
            problems.push(EntryProblem::new(code, claim.index, field, message))
        };
        if let Some(found) = found.filter(|found| !is_owned(found) && !input.adopt) {
            let message = format!(
                "Kong has a configuration of `{}` for this scope that kctl does not manage ({})",
                claim.entry.name, found.id
            );
            problem(Code::CONFIG_NOT_OURS, "", message);
            continue;
        }

        let id = match (&claim.id, found) {
            (Some(id), _) => id.clone(),
            (None, Some(found)) if !asked.contains(&found.id) => found.id.clone(),
            (None, _) => derived_id(&claim.entry.name, &claim.scope, |id| {
                live.by_id(id).is_some() || asked.contains(id)
            }),
        };

        // The present holder of the id has another scope: it goes, and gets a new id if an entry describes it.
        let holder = live
            .by_id(&id)
            .filter(|holder| found.is_none_or(|found| found.id != holder.id));
        if let Some(holder) = holder.filter(|holder| !is_owned(holder)) {
            let message = format!(
                "a configuration of `{}` that kctl does not manage has this id",
                holder.plugin
            );
            problem(Code::CONFIG_ID_TAKEN, "id", message);
            continue;
        }

        matches.gone.extend(holder.map(|holder| holder.id.as_str()));
        matches.gone.extend(
            found
                .map(|found| found.id.as_str())
                .filter(|found| **found != id),
        );
        matches.all.push(Match {
            claim,
            live: found,
            id,
        });
    }

    // Keep the configurations of a plugin with an unresolved entry: that entry may describe one of them.
    if input.delete {
        let unwanted = live.all.iter().filter(|live| {
            is_owned(live)
                && !described.contains(live.id.as_str())
                && !claims.uncertain.contains(live.plugin.as_str())
        });
        matches.gone.extend(unwanted.map(|live| live.id.as_str()));
    }
    matches
}

/// Rejects entries whose instance name another entity keeps or another entry wants. Kong allows each name once.
pub(super) fn check_names<'a>(
    live: &Entities<'a>,
    mut matches: Matches<'a>,
    problems: &mut Vec<EntryProblem>,
) -> Matches<'a> {
    let described: HashSet<&str> = matches
        .all
        .iter()
        .filter_map(|found| Some(found.live?.id.as_str()))
        .collect();
    let stays = |live: &&Row| {
        !matches.gone.contains(live.id.as_str()) && !described.contains(live.id.as_str())
    };
    let kept: HashMap<&str, &str> = live
        .all
        .iter()
        .filter(stays)
        .filter_map(|live| Some((live.instance_name.as_deref()?, live.id.as_str())))
        .collect();
    let mut wanted: HashMap<&str, usize> = HashMap::new();
    matches.all.retain(|found| {
        let index = found.claim.index;
        let Some(name) = &found.claim.entry.instance_name else {
            return true;
        };
        let code = Code::CONFIG_INSTANCE_NAME_TAKEN;
        if let Some(id) = kept.get(name.as_str()) {
            let message =
                format!("another configuration in Kong has the instance name `{name}` ({id})");
            problems.push(EntryProblem::new(code, index, "instance_name", message));
            return false;
        }
        let first = *wanted.entry(name).or_insert(index);
        if first != index {
            let message = format!("another entry has the instance name `{name}`");
            problems.push(twice(code, index, first, "instance_name", message));
        }
        first == index
    });
    matches
}

fn twice(code: Code, entry: usize, other: usize, field: &str, message: String) -> EntryProblem {
    EntryProblem {
        other: Some(other),
        ..EntryProblem::new(code, entry, field, message)
    }
}
