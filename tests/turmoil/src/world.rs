//! The world outside of the product in one run: nodes, their shared entities, and the requests of
//! users.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Entity;
use kctl_protocol::time::Timestamp;
use rand::rngs::SmallRng;

use crate::node::Node;

/// The start of every run, in milliseconds of the Unix epoch.
pub const EPOCH_MS: u64 = 1_767_225_600_000;

/// A user's requests for one plugin, and the results that the control plane reported.
#[derive(Debug, Default)]
pub struct PluginExpectation {
    /// The release that is installed after the last ended operation.
    pub installed: Option<Digest>,
    /// Releases that were tried since then. A node that was unreachable may still load one of them.
    pub attempted_releases: BTreeSet<Digest>,
    /// Entities that the user created and has not removed.
    pub entity_ids: BTreeSet<String>,
    /// The current request.
    pub request: Option<PluginRequest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PluginRequest {
    Install(Digest),
    Remove(Digest),
}

#[derive(Debug)]
pub struct World {
    pub rng: SmallRng,
    pub nodes: BTreeMap<String, Node>,
    /// The group's entities by id.
    pub entities: BTreeMap<String, (PluginName, Entity)>,
    pub expectations: BTreeMap<PluginName, PluginExpectation>,
    /// The handler of each release that was ever requested.
    pub releases: BTreeMap<Digest, Vec<u8>>,
    /// The faults have stopped.
    pub faults_stopped: bool,
    /// The first violated invariant.
    pub violated: Option<String>,
    pub trace: Vec<String>,
    pub counts: BTreeMap<&'static str, u64>,
}

pub type SharedWorld = Arc<Mutex<World>>;

pub fn lock(world: &SharedWorld) -> MutexGuard<'_, World> {
    world.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Simulated milliseconds since the start of the run.
pub fn now_ms() -> u64 {
    Timestamp::now().0.saturating_sub(EPOCH_MS)
}

impl World {
    pub fn new(rng: SmallRng, nodes: BTreeMap<String, Node>) -> Self {
        Self {
            rng,
            nodes,
            entities: BTreeMap::new(),
            expectations: BTreeMap::new(),
            releases: BTreeMap::new(),
            faults_stopped: false,
            violated: None,
            trace: Vec::new(),
            counts: BTreeMap::new(),
        }
    }

    pub fn log(&mut self, event: impl AsRef<str>) {
        let line = format!("{:>7} {}", now_ms(), event.as_ref());
        tracing::info!(target: "turmoil_trace", "{line}");
        self.trace.push(line);
    }

    pub fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    /// Records a violated invariant. Only the first one counts.
    pub fn report_violation(&mut self, invariant: &str, detail: impl AsRef<str>) {
        let event = format!("{invariant}: {}", detail.as_ref());
        self.log(format!("BROKEN {event}"));
        self.violated.get_or_insert(event);
    }

    /// The plugins that have entities.
    pub fn in_use(&self) -> BTreeSet<PluginName> {
        self.entities
            .values()
            .map(|(plugin, _)| plugin.clone())
            .collect()
    }

    pub fn expectation(&mut self, plugin: &PluginName) -> &mut PluginExpectation {
        self.expectations.entry(plugin.clone()).or_default()
    }

    /// The node with this name.
    ///
    /// # Panics
    /// If the run has no such node.
    pub fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("a node of this run")
    }
}
