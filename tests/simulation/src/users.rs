//! What users do in the simulation: they request operations, abort them, and delete plugin
//! configurations (*entities*) directly in Kong.
//!
//! `member` is the index of the control plane's replica that gets the request.

use std::collections::BTreeSet;

use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::Purpose;
use kctl_rollout::fleet::Fleet;
use kctl_state::state::Command;
use kctl_views::ViewSources;
use rand::RngExt as _;

use super::control::group;
use super::requests::{self, PLUGINS, RequestOptions, VERSIONS, plugin};
use super::world::World;

// The kinds of requests. Any other request is an install or an upgrade of one plugin.
const REMOVAL_CHANCE: f64 = 0.45;
const UNDO_CHANCE: f64 = 0.15;
const BATCH_CHANCE: f64 = 0.25;

impl World {
    fn random_options(&mut self) -> RequestOptions {
        let serial = self.next_serial();
        let waves: &[&str] = match self.rng.random_range(0..3) {
            0 => &["100%"],
            1 => &["1", "100%"],
            _ => &["1", "25%", "100%"],
        };
        let policy = v1::RolloutPolicy {
            waves: waves.iter().map(|w| (*w).to_owned()).collect(),
            max_parallel: self.rng.random_range(1..=2_usize).to_string(),
            node_deadline_ms: [20_000, 60_000, 600_000][self.rng.random_range(0..3)],
            // Nodes have clients only in `traffic.rs`.
            no_traffic_check: true,
            ..Default::default()
        };
        RequestOptions::new(serial, policy)
    }

    /// Sends a random request to this member. Returns the operation's id, if the request was
    /// possible.
    pub fn request(&mut self, member: usize) -> Option<OperationId> {
        let options = self.random_options();
        let plugin = plugin(self.rng.random_range(0..PLUGINS.len()));
        let version = self.rng.random_range(VERSIONS);
        let is_removal = self.rng.random_bool(REMOVAL_CHANCE);
        let is_undo = self.rng.random_bool(UNDO_CHANCE);
        let is_batch = self.rng.random_bool(BATCH_CHANCE);

        if is_batch {
            return self.request_batch(member, &options, |sources, plugin, options| {
                if is_removal {
                    requests::remove(sources, plugin, options)
                } else {
                    requests::install(sources, plugin, version, options)
                }
            });
        }

        let state = &self.members[member].state;
        let is_installed = state
            .groups
            .values()
            .any(|group| group.plugins.contains_key(&plugin));
        let commands = self.admit(member, |sources| {
            if is_undo && let Some(undo) = requests::undo(sources, &plugin, &options) {
                Some(undo)
            } else if is_removal && is_installed {
                requests::remove(sources, &plugin, &options)
            } else {
                requests::install(sources, &plugin, version, &options)
            }
        })?;
        self.note_admin_nodes(member, &options.id);
        self.propose(member, commands, None);
        Some(options.id)
    }

    /// Makes the same request for all plugins as one batch, if it is possible for each. Returns the
    /// id of the last operation.
    fn request_batch(
        &mut self,
        member: usize,
        batch: &RequestOptions,
        expand: impl Fn(ViewSources<'_>, &PluginName, &RequestOptions) -> Option<Vec<Command>>,
    ) -> Option<OperationId> {
        let mut ids = Vec::new();
        let mut parts = Vec::new();
        for number in 0..PLUGINS.len() {
            let options = batch.for_part(number);
            let commands =
                self.admit(member, |sources| expand(sources, &plugin(number), &options))?;
            parts.push(commands);
            ids.push(options.id);
        }

        self.count("begun together");
        for id in &ids {
            self.note_admin_nodes(member, id);
        }
        self.propose(member, requests::into_batch(parts, batch.id.as_str()), None);
        ids.pop()
    }

    /// Turns a request into commands, by what the member knows.
    fn admit(
        &self,
        member: usize,
        request: impl FnOnce(ViewSources<'_>) -> Option<Vec<Command>>,
    ) -> Option<Vec<Command>> {
        let member = &self.members[member];
        if !self.is_regression {
            return member.view(self.now, request);
        }

        // The runs that these seeds reproduce had the nodes in the order of their ids, and only
        // plain changes. Without reports, admission keeps that order.
        let fleet = &Fleet::default();
        let mut commands = member.view(self.now, |sources| {
            request(ViewSources { fleet, ..sources })
        })?;
        for command in &mut commands {
            if let Command::StartOperation { operation } = command {
                operation.policy.purpose = Purpose::Change;
            }
        }
        Some(commands)
    }

    /// Tells the checker which Admin APIs the member knew when it ordered the operation's steps.
    fn note_admin_nodes(&mut self, member: usize, operation: &OperationId) {
        let nodes = self.members[member].state.nodes.iter();
        let admin_nodes: BTreeSet<_> = nodes
            .filter(|(_, node)| node.facts.has_admin_api)
            .map(|(id, _)| id.clone())
            .collect();
        self.checker
            .admin_nodes
            .insert(operation.clone(), admin_nodes);
    }

    /// Aborts a removal or a batch. Returns whether the member knew of one.
    pub fn abort(&mut self, member: usize) -> bool {
        let serial = self.next_serial();
        let state = &self.members[member].state;
        let Some(command) = requests::abort(state, serial) else {
            return false;
        };
        self.propose(member, vec![command], None);
        self.count("removal aborted by a person");
        true
    }

    /// Whether users can reach the node's Admin API. They configure nothing through a node that has
    /// left the cluster or is leaving it.
    pub fn serves_admin_api(&self, id: &NodeId) -> bool {
        let machine = &self.nodes[id].machine;
        let stays = self.cluster.is_staying(id) && !machine.is_unaccepted;
        stays && machine.has_admin_api && machine.kong.is_up
    }

    /// Whether any Admin API accepts an entity of the plugin.
    pub fn accepts_entities_of(&self, plugin: &PluginName) -> bool {
        self.nodes.iter().any(|(id, node)| {
            self.serves_admin_api(id) && node.machine.kong.loaded.contains_key(plugin)
        })
    }

    /// Deletes entities directly in Kong. The predicate gets each entity's id and plugin.
    pub fn remove_by_hand(&mut self, should_delete: impl Fn(&String, &PluginName) -> bool) {
        let ids: Vec<_> = self
            .entities
            .iter()
            .filter(|(id, plugin)| should_delete(id, plugin))
            .map(|(id, _)| id.clone())
            .collect();
        for id in ids {
            self.delete_entity_by_hand(id);
        }
    }

    pub fn delete_entity_by_hand(&mut self, id: String) {
        self.add_trace(|| format!("another writer deletes {id}"));
        let record = self.cluster.groups.get(&group());
        self.entities.remove(&id);
        self.config_store
            .delete_row(&id, record.map(|record| &record.configs));
        self.checker.deleted_by_hand.insert(id);
    }
}
