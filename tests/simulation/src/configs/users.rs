//! How simulated users change plugin configurations: through kctl, which makes a new revision of
//! the group's set of configurations, or directly in Kong, which causes drift.

use kctl_core::state::Command;
use kctl_core::state::configs::{ConfigRevision, is_suspended};
use kctl_core::state::maintenance::GroupChange;
use kctl_core::state::operation::RequestKey;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Stage;
use rand::RngExt as _;

use super::{Config, ConfigSet};
use crate::control::group;
use crate::requests::{PLUGINS, plugin};
use crate::world::World;

/// Different configurations of one plugin.
const CONFIGS_PER_PLUGIN: u32 = 2;
/// The chance that a user switches the healing of drift on or off, instead of making a revision.
const TOGGLE_HEALING_CHANCE: f64 = 0.1;
/// The chance that a revision sets its configuration; otherwise it deletes it.
const SET_CHANCE: f64 = 0.7;

impl World {
    /// A person changes or deletes one configuration, or how drift is treated.
    /// The request goes to the control plane member with the index `member`.
    pub fn change_config(&mut self, member: usize) {
        let serial = self.next_serial();
        let name = plugin(self.config_rng.random_range(0..PLUGINS.len()));
        let state = &self.members[member].state;
        let Some(record) = state.groups.get(&group()) else {
            return;
        };
        if self.config_rng.random_bool(TOGGLE_HEALING_CHANCE) {
            let change = GroupChange::HealConfigs(!record.configs.heal);
            return self.change_group(member, "drift treated in another way", change);
        }
        // Like the API, accept a configuration only if every node runs its plugin. A plugin is
        // suspended during its first install and its removal.
        let is_configurable = self.is_enabled_everywhere(member, &name)
            && record.plugins.contains_key(&name)
            && !is_suspended(state, record, name.as_str());
        if !is_configurable {
            return;
        }

        let newest = record.configs.newest();
        let mut set = newest
            .map(|revision| self.config_store.sets[&revision.set].clone())
            .unwrap_or_default();
        // `changed` has the ids that changed since the last revision that reached Kong.
        if newest.is_some_and(|revision| revision.applied.is_some()) {
            set.changed.clear();
        }
        let id = format!(
            "{name}-{}",
            self.config_rng.random_range(0..CONFIGS_PER_PLUGIN)
        );
        if self.config_rng.random_bool(SET_CHANCE) {
            set.entries.insert(
                id.clone(),
                Config {
                    plugin: name,
                    value: serial,
                },
            );
        } else {
            set.entries.remove(&id);
        }
        set.changed.insert(id.clone());
        // kctl manages the id from now on, even if this revision deletes it.
        set.owned.insert(id);

        let number = newest.map_or(0, |revision| revision.number) + 1;
        self.propose_revision(member, number, set, serial);
    }

    /// Stores the set, and proposes it as revision `number`. `serial` makes its digest unique.
    fn propose_revision(&mut self, member: usize, number: u32, set: ConfigSet, serial: u64) {
        let revision = ConfigRevision {
            number,
            set: Digest::of(&serial.to_be_bytes()),
            count: u32::try_from(set.entries.len()).unwrap(),
            plugins: set
                .entries
                .values()
                .map(|config| config.plugin.to_string())
                .collect(),
            summary: String::new(),
            undo_to: None,
            edits: None,
            reverts: None,
            is_rescue: false,
            intent: None,
            request: RequestKey {
                id: format!("configs-{serial}"),
                // Any hash of the body will do, because the id is unique.
                body: "b".into(),
            },
            reason: String::new(),
            at: self.now,
            applied: None,
            watch: None,
        };
        self.config_store.sets.insert(revision.set, set);
        self.count("configurations set");
        self.propose(
            member,
            vec![Command::SetConfigs {
                group: group(),
                revision: Box::new(revision),
            }],
            None,
        );
    }

    fn is_enabled_everywhere(&self, member: usize, plugin: &PluginName) -> bool {
        let member = &self.members[member];
        member.inventory.with_fleet(|fleet| {
            member.state.staying_nodes_of(&group()).all(|(node, _)| {
                let status = fleet
                    .status(node)
                    .and_then(|status| status.plugins.get(plugin));
                status.is_some_and(|status| status.stage == Stage::Enabled)
            })
        })
    }

    /// A person changes a managed configuration directly in Kong.
    pub fn change_config_by_hand(&mut self) {
        let ids: Vec<String> = self
            .config_store
            .values
            .keys()
            .filter(|id| self.entities.contains_key(*id))
            .cloned()
            .collect();
        if ids.is_empty() {
            return;
        }
        let id = ids[self.config_rng.random_range(0..ids.len())].clone();
        let serial = self.next_serial();
        self.count("configuration changed by others");
        self.add_trace(|| format!("{id} changed by others"));
        self.config_store.note_drift(
            &id,
            self.cluster
                .groups
                .get(&group())
                .map(|record| &record.configs),
        );
        self.config_store.values.insert(id, serial);
    }
}
