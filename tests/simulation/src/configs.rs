//! Simulates the plugin configurations that kctl manages, with the product's own planner.
//!
//! A user's command ([`users`]) gets a *plan* from the leader ([`leader`]), and becomes a
//! *revision*, which names a complete *set* of configurations. The leader gives one agent a *grant*
//! to write it ([`agent`]) into Kong ([`kong`]). Meanwhile, [`other_writer`] changes Kong directly.
//! That is *drift*, which a group may choose to *heal*.
//!
//! [`fixes`] checks C6, and [`laws`] the others:
//!
//! - **C1** A node does not write for an older grant after another node has written for a newer
//!   one.
//! - **C2** What others change stays, unless the group heals it or a later revision changes it too.
//! - **C3** A revision counts as applied only when Kong has had each value that its plan showed.
//! - **C4** No command changes a field that its plan did not show. The plan of a `config set` or an
//!   undo has only the fields that the command is about.
//! - **C5** Every acknowledged write stays, until a plan shows that it replaces that value, or the
//!   group heals it as drift.
//! - **C6** Every fix that kctl prints is accepted on the state that it was printed for.
//! - **C7** An update keeps each other field as Kong has stored it. A write hashes a hash only if
//!   kctl has never seen the pin, and then it fails.
//! - **C8** What kctl has written is neither drift nor a conflict, whatever Kong has made of it.

mod agent;
pub mod checked;
mod fixes;
mod kong;
pub mod laws;
mod leader;
mod other_writer;
pub mod schedule;
mod users;

use std::collections::BTreeMap;

use kctl_kong_config::exchange::ConfigSet;
use kctl_protocol::digest::Digest;
use kctl_state::state::Command;
use kctl_state::state::configs::{Configs, suspended_plugins};

use super::control::group;
use super::world::World;
use kong::{Kong, Row, WINDOW};
use laws::Laws;
use leader::Plan;

pub use agent::{Amendment, ConfigWork};
pub use kong::ROUTES;
pub use laws::Write;

/// Counters that must be raised in a large number of schedules; otherwise the laws prove nothing.
pub const REQUIRED_FAULTS: [&str; 22] = [
    "configurations set",
    "configurations applied",
    "drift treated in another way",
    "command: config set",
    "command: config set --restore",
    "command: config delete",
    "command: apply",
    "command: undo",
    "command: undo --overwrite",
    "command: undo --to",
    "plan made again after another user's",
    "revision conflicted at its write",
    "fix checked: restore",
    "fix checked: undo",
    "fix checked: overwrite",
    "other writer: edited",
    "other writer: deleted",
    "other writer: created anew",
    "other writer: deployed a file",
    "set amended with Kong's answer",
    "write failed for a hashed value",
    "edit lost in the gap before a write",
];

/// Kong's rows, the files of all revisions, and the history that the invariants need.
#[derive(Debug, Default)]
pub struct ConfigStore {
    kong: Kong,
    /// The plan of each proposed revision, by the digest of its set.
    plans: BTreeMap<Digest, Plan>,
    /// The plans that users have made, and not proposed yet.
    drafts: Vec<Plan>,
    laws: Laws,
}

impl ConfigStore {
    fn load_set(&self, digest: Digest) -> ConfigSet {
        self.plans[&digest].set.clone()
    }

    /// Writes or deletes a row for another tool, or for the removal of a plugin. With the group's
    /// `configs`, C2 protects the write from the revision that is applied.
    fn write_without_revision(&mut self, id: &str, row: Option<Row>, configs: Option<&Configs>) {
        self.laws
            .note_outside_write(&self.kong, id, row.as_ref(), configs);
        self.kong.write(id, row);
    }

    /// Deletes the entity's row, if it has one.
    pub fn delete_row(&mut self, id: &str, configs: Option<&Configs>) {
        if self.kong.rows.contains_key(id) {
            self.write_without_revision(id, None, configs);
        }
    }

    /// Gives a deleted entity its row again. Returns `false` if another row has taken its place.
    pub fn restore_row(&mut self, id: &str) -> bool {
        let Some(row) = self.kong.deleted.get(id).cloned() else {
            return true;
        };
        if let Some((holder, _)) = self.kong.find(row.place) {
            return holder == id;
        }
        self.write_without_revision(id, Some(row), None);
        true
    }
}

/// Stores an agent's amended set, as the leader does.
pub fn propose_amendment(world: &mut World, amendment: Amendment) {
    let Amendment {
        task,
        set,
        versions,
    } = amendment;
    let digest = Digest::of(&world.next_serial().to_be_bytes());
    let store = &mut world.config_store;
    let mut plan = store.plans[&task.set].clone();
    plan.set = set;
    store.plans.insert(digest, plan);
    store.laws.note_amendment(digest, versions);
    world.count("set amended with Kong's answer");
    let command = Command::AmendConfigs {
        group: group(),
        answer: task.grant,
        set: digest,
    };
    world.propose(world.leader, vec![command], None);
}

/// Describes how the configurations in Kong still differ from the newest revision, if they do.
pub fn config_mismatch(world: &World) -> Option<String> {
    let record = world.cluster.groups.get(&group())?;
    let newest = record.configs.current()?;
    // Only a node with an Admin API could write them.
    if !world.nodes.values().any(|node| node.machine.has_admin_api) {
        return None;
    }
    let node = record.configs.applier.as_ref().map(|(node, _)| node);
    let process = node.and_then(|node| world.nodes.get(node)?.agent.process.as_ref());
    let report = process.and_then(|process| process.configs.report.as_ref());
    // Once a revision is applied, `applied` holds the configurations that Kong has refused.
    let Some(refused) = &newest.applied else {
        return Some(format!(
            "revision {} is not applied by {node:?}, which reports {report:?}",
            newest.number
        ));
    };
    // After that, drift may stay unless the group heals it.
    if !record.configs.heal || process.is_none() {
        return None;
    }

    let except = suspended_plugins(&world.cluster, record);
    let kong = &world.config_store.kong;
    for entry in &world.config_store.plans[&newest.set].set.entries {
        let id = entry.id.as_ref()?;
        let mut wanted = Row::of_entry(entry);
        // Without Kong's answer, kctl does not know which window an old name gives.
        if entry.config.unpack().contains_key("minutes")
            && let Some((_, row)) = kong.find(wanted.place)
        {
            wanted.values.insert(WINDOW, row.values[WINDOW].clone());
        }
        let is_healed = match kong.find(wanted.place) {
            // Healing leaves the entity of another tool alone.
            Some((holder, row)) => holder != id || row.has_values_of(&wanted),
            None => false,
        };
        let is_refused = refused.contains_key(id)
            || report.is_some_and(|report| report.refused.contains_key(id));
        if !is_healed && !is_refused && !except.contains(&entry.name) {
            return Some(format!(
                "{wanted:?} is not healed by {node:?}, which reports {report:?}"
            ));
        }
    }
    None
}
