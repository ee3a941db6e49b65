//! Orders the writes of plugin configurations so that Kong never rejects one with a conflict.
//!
//! Kong allows each id, each instance name, and each combination of plugin and scope only once. So
//! an entity that gives up one of them is written before the entity that takes it. Otherwise
//! entities are created and updated first and deleted last: a service that gets a plugin on its
//! routes instead is never without it.
//!
//! If instance names move in a circle, one entity is first written without its name. Apart from
//! that, after each write every entity is in its old or its new state. The whole order can run
//! again, from the start, at any time.

use std::collections::HashMap;

use crate::PackedJson;
use crate::compare::{Action, Change};
use crate::entry::Scope;

/// One request to the Admin API.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// Position of its change in the given list.
    pub change: usize,
    /// `PUT` or `DELETE /plugins/ID`.
    pub id: String,
    /// The body for PUT; `None` for DELETE.
    pub body: Option<PackedJson>,
}

/// The requests that make `changes`, all from one comparison without problems.
pub fn order(changes: &[Change]) -> Vec<Write> {
    let mut sorter = Sorter {
        changes,
        holders: Holders::new(changes),
        state: vec![State::Unvisited; changes.len()],
        writes: Vec::with_capacity(changes.len()),
    };
    for action in [Action::Create, Action::Update, Action::Delete] {
        for (index, change) in changes.iter().enumerate() {
            if change.action == action {
                sorter.write_after_blockers(index);
            }
        }
    }
    sorter.writes
}

/// For each unique key that is being freed: the position of the change that frees it.
struct Holders<'a> {
    /// By instance name: the update or deletion that removes it from its entity.
    names: HashMap<&'a str, usize>,
    /// By id: the deletion.
    ids: HashMap<&'a str, usize>,
    /// By plugin and scope: the deletion.
    scopes: HashMap<(&'a str, &'a Scope), usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unvisited,
    /// It waits for another change, which must be written first.
    Blocked,
    /// Written without its instance name.
    Nameless,
    Written,
}

struct Sorter<'a> {
    changes: &'a [Change],
    holders: Holders<'a>,
    state: Vec<State>,
    writes: Vec<Write>,
}

impl<'a> Holders<'a> {
    fn new(changes: &'a [Change]) -> Self {
        let mut holders = Self {
            names: HashMap::new(),
            ids: HashMap::new(),
            scopes: HashMap::new(),
        };
        for (index, change) in changes.iter().enumerate() {
            if let Some(name) = &change.old_instance_name
                && (change.action == Action::Delete || change.instance_name.as_ref() != Some(name))
            {
                holders.names.insert(name, index);
            }
            if change.action == Action::Delete {
                holders.ids.insert(&change.id, index);
                holders
                    .scopes
                    .insert((&change.plugin, &change.scope), index);
            }
        }
        holders
    }
}

impl Sorter<'_> {
    /// Writes a change after its *blockers*: the changes that free the id, scope or name it takes.
    ///
    /// A deletion has no blockers, and at most one update blocks a change, through the instance
    /// name. So the blocking updates form a chain, which is written from its end.
    fn write_after_blockers(&mut self, index: usize) {
        let mut chain = Vec::new();
        let mut next = Some(index);
        while let Some(index) = next {
            match self.state[index] {
                State::Unvisited => {}
                // The chain is a cycle. Break it by freeing this entity's name first.
                State::Blocked => {
                    self.write(index, State::Nameless);
                    break;
                }
                _ => break,
            }
            self.state[index] = State::Blocked;
            chain.push(index);
            next = self.write_blocking_deletions(index);
        }
        while let Some(index) = chain.pop() {
            self.write(index, State::Written);
        }
    }

    /// Writes the deletions that `index` waits for, and returns the update that it waits for.
    fn write_blocking_deletions(&mut self, index: usize) -> Option<usize> {
        let change = self
            .changes
            .get(index)
            .filter(|change| change.action != Action::Delete)?;
        let name = change
            .instance_name
            .as_ref()
            .and_then(|name| self.holders.names.get(name.as_str()));
        let id = self.holders.ids.get(change.id.as_str());
        let scope = self
            .holders
            .scopes
            .get(&(change.plugin.as_str(), &change.scope));
        let blockers = [name.copied(), id.copied(), scope.copied()];

        let mut blocking_update = None;
        for blocker in blockers.into_iter().flatten() {
            if self.changes[blocker].action == Action::Delete {
                self.write(blocker, State::Written);
            } else {
                blocking_update = Some(blocker);
            }
        }
        blocking_update
    }

    /// Appends the request for a change. `state` is `Written`, or `Nameless` to break a cycle.
    fn write(&mut self, index: usize, state: State) {
        if self.state[index] == State::Written {
            return;
        }
        self.state[index] = state;

        let Change { id, body, .. } = &self.changes[index];
        let mut body = body.clone();
        if state == State::Nameless
            && let Some(body) = &mut body
        {
            let mut fields = body.unpack();
            fields.remove("instance_name");
            *body = fields.into();
        }
        self.writes.push(Write {
            change: index,
            id: id.clone(),
            body,
        });
    }
}

#[cfg(test)]
mod tests;
