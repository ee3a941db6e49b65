//! Orders the writes of plugin configurations so that Kong never rejects one with a conflict.
//!
//! Kong allows each id, each instance name, and each combination of plugin and scope only once. So
//! an entity that gives up one of them is written before the entity that takes it.
//!
//! Where no such conflict decides, creations and updates come before deletions. So if a plugin
//! moves from a service to its routes, no request passes without the plugin in between.
//!
//! If instance names move in a circle, as when two entities swap theirs, one entity is first
//! written without its name. Apart from that, after each write every entity is in its old or its
//! new state. The whole order can run again, from the start, at any time.

use std::collections::HashMap;

use crate::PackedJson;
use crate::compare::{Action, Change};
use crate::scope::Scope;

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
        freed_keys: FreedKeys::new(changes),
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
struct FreedKeys<'a> {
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

/// Sorts the changes topologically into `writes`. `state` has one element for each change.
struct Sorter<'a> {
    changes: &'a [Change],
    freed_keys: FreedKeys<'a>,
    state: Vec<State>,
    writes: Vec<Write>,
}

impl<'a> FreedKeys<'a> {
    fn new(changes: &'a [Change]) -> Self {
        let mut freed_keys = Self {
            names: HashMap::new(),
            ids: HashMap::new(),
            scopes: HashMap::new(),
        };
        for (index, change) in changes.iter().enumerate() {
            if let Some(name) = &change.old_instance_name
                && (change.action == Action::Delete || change.instance_name.as_ref() != Some(name))
            {
                freed_keys.names.insert(name, index);
            }
            if change.action == Action::Delete {
                freed_keys.ids.insert(&change.id, index);
                freed_keys
                    .scopes
                    .insert((&change.plugin, &change.scope), index);
            }
        }
        freed_keys
    }
}

impl Sorter<'_> {
    /// Writes a change after its *blockers*: the changes that free the id, scope or name it takes.
    ///
    /// A deletion has no blockers, and at most one update blocks a change, through the instance
    /// name. So the blocking updates form a chain, which is written from its end.
    fn write_after_blockers(&mut self, first: usize) {
        let mut chain = Vec::new();
        let mut next_in_chain = Some(first);
        while let Some(index) = next_in_chain {
            match self.state[index] {
                State::Unvisited => {}
                // The chain is a cycle. Break it by freeing this entity's name first.
                State::Blocked => {
                    self.write_without_name(index);
                    break;
                }
                State::Nameless | State::Written => break,
            }
            self.state[index] = State::Blocked;
            chain.push(index);
            next_in_chain = self.write_blocking_deletions(index);
        }
        for index in chain.into_iter().rev() {
            self.write(index);
        }
    }

    /// Writes the deletions that block a change. Returns the update that still blocks it, if any.
    fn write_blocking_deletions(&mut self, index: usize) -> Option<usize> {
        let mut blocking_update = None;
        for blocker in self.find_blockers(index) {
            if self.changes[blocker].action == Action::Delete {
                self.write(blocker);
            } else {
                blocking_update = Some(blocker);
            }
        }
        blocking_update
    }

    /// The positions of the changes that free the instance name, id or scope that a change takes.
    fn find_blockers(&self, index: usize) -> Vec<usize> {
        let change = &self.changes[index];
        if change.action == Action::Delete {
            return Vec::new();
        }
        let name = change
            .instance_name
            .as_ref()
            .and_then(|name| self.freed_keys.names.get(name.as_str()));
        let id = self.freed_keys.ids.get(change.id.as_str());
        let scope = self
            .freed_keys
            .scopes
            .get(&(change.plugin.as_str(), &change.scope));
        [name, id, scope].into_iter().flatten().copied().collect()
    }

    /// Appends the request for a change, unless it is already written.
    fn write(&mut self, index: usize) {
        if self.state[index] == State::Written {
            return;
        }
        self.state[index] = State::Written;
        let body = self.changes[index].body.clone();
        self.push_request(index, body);
    }

    /// Appends an extra request that frees the entity's instance name. [`Self::write`] follows
    /// later, and gives it the new name.
    fn write_without_name(&mut self, index: usize) {
        self.state[index] = State::Nameless;
        let body = self.changes[index].body.as_ref().map(|body| {
            let mut fields = body.unpack();
            fields.remove("instance_name");
            fields.into()
        });
        self.push_request(index, body);
    }

    fn push_request(&mut self, index: usize, body: Option<PackedJson>) {
        let id = self.changes[index].id.clone();
        self.writes.push(Write {
            change: index,
            id,
            body,
        });
    }
}

#[cfg(test)]
mod tests;
