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
use crate::compare::{Action, EntityChange};
use crate::scope::Scope;

/// One request to the Admin API.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// Position of its change in the given list.
    pub change: usize,
    pub id: String,
    /// The whole entity after the write; `None` for a deletion.
    pub body: Option<PackedJson>,
}

/// The requests that make `changes`, all from one comparison without problems.
pub fn order(changes: &[EntityChange]) -> Vec<Write> {
    let mut freed_by = HashMap::new();
    for (index, change) in changes.iter().enumerate() {
        freed_by.extend(list_freed_keys(change).into_iter().map(|key| (key, index)));
    }
    let mut sorter = Sorter {
        changes,
        freed_by,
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

/// What Kong allows only one entity to have.
#[derive(PartialEq, Eq, Hash)]
enum UniqueKey<'a> {
    InstanceName(&'a str),
    Id(&'a str),
    PluginAndScope(&'a str, &'a Scope),
}

/// The keys of the change's entity, if that has this instance name.
fn list_keys<'a>(change: &'a EntityChange, instance_name: Option<&'a str>) -> Vec<UniqueKey<'a>> {
    let mut keys = Vec::from_iter(instance_name.map(UniqueKey::InstanceName));
    keys.push(UniqueKey::Id(&change.id));
    keys.push(UniqueKey::PluginAndScope(&change.plugin, &change.scope));
    keys
}

fn list_freed_keys(change: &EntityChange) -> Vec<UniqueKey<'_>> {
    let old_name = change.old_instance_name.as_deref();
    if change.action == Action::Delete {
        list_keys(change, old_name)
    } else if change.instance_name.as_deref() == old_name {
        Vec::new()
    } else {
        Vec::from_iter(old_name.map(UniqueKey::InstanceName))
    }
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
    changes: &'a [EntityChange],
    /// The position of the change that frees each key.
    freed_by: HashMap<UniqueKey<'a>, usize>,
    state: Vec<State>,
    writes: Vec<Write>,
}

impl Sorter<'_> {
    /// Writes a change after the changes that block it: those that free the keys which it takes.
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
        let changes = self.changes;
        let change = &changes[index];
        if change.action == Action::Delete {
            return None;
        }
        let mut blocking_update = None;
        for key in list_keys(change, change.instance_name.as_deref()) {
            let Some(&blocker) = self.freed_by.get(&key) else {
                continue;
            };
            if changes[blocker].action == Action::Delete {
                self.write(blocker);
            } else {
                blocking_update = Some(blocker);
            }
        }
        blocking_update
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
