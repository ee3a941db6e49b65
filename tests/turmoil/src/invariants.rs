//! Invariants that can be checked from outside of the product. Their numbers are those of
//! invariants.md.
//!
//! | | Checked here |
//! |---|---|
//! | I1 | A release's files exist while a worker runs it |
//! | I2 | Kong drops a plugin only in a removal, after its entities are gone |
//! | I3 | Kong loads only files that have the release's digest |
//! | I8 | An agent never goes back to an older spec |
//! | I14 | A plugin that kctl does not manage stays listed |
//! | I16 | Kong loads only releases that were requested |
//!
//! I4 (acknowledged operations exist), I9 (only entities of plugins that are being removed are
//! deleted) and convergence are in [`crate::people`] and [`crate::kong`]. The others concern
//! internal state; see the simulation.
//!
//! An *entity* is a plugin configuration in Kong. `World::expectations` has what the simulated
//! users have requested and installed. A check does not fail by itself: it reports to the
//! [`World`].

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_model::{UNMANAGED_PLUGIN, WorkerSet};
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;

use crate::node::Node;
use crate::world::{PluginRequest, World};

/// The number of an invariant, and how it was violated.
type Violation = (&'static str, String);

/// Checks the nodes' files after each step, and remembers them for the next.
#[derive(Debug, Default)]
pub struct DiskChecker {
    /// By node and plugin.
    stored_releases: BTreeMap<(String, PluginName), BTreeSet<Digest>>,
    /// Epoch and generation of each node's spec.
    spec_versions: BTreeMap<String, (u64, u64)>,
}

impl DiskChecker {
    /// Checks all disks. Reading the agents' ledgers takes longer, so it is optional.
    pub fn check(&mut self, world: &mut World, with_ledgers: bool) {
        let mut violations = Vec::new();
        for node in world.nodes.values() {
            check_running_releases(node, &mut violations);
            self.check_deleted_releases(world, node, &mut violations);
            if with_ledgers {
                self.check_spec_version(node, &mut violations);
            }
        }
        for (invariant, detail) in violations {
            world.report_violation(invariant, detail);
        }
    }

    /// Compares the node's releases with those of the last check, and remembers them for the next.
    /// A removal must delete no files while any node still runs the release (I1).
    fn check_deleted_releases(
        &mut self,
        world: &World,
        node: &Node,
        violations: &mut Vec<Violation>,
    ) {
        for (plugin, expected) in &world.expectations {
            let stored = node.stored_releases(plugin);
            let key = (node.name.clone(), plugin.clone());
            let former = self
                .stored_releases
                .insert(key, stored.clone())
                .unwrap_or_default();
            let Some(PluginRequest::Remove(digest)) = expected.request else {
                continue;
            };
            let was_deleted = former.contains(&digest) && !stored.contains(&digest);
            if !was_deleted {
                continue;
            }

            let still_running = world.nodes.values().find(|other| {
                other
                    .kong
                    .running_releases()
                    .any(|release| release == (plugin, &digest))
            });
            if let Some(other) = still_running {
                let message = format!(
                    "{} deleted {plugin} {digest} while {} runs it",
                    node.name, other.name
                );
                violations.push(("I1", message));
            }
        }
    }

    /// Remembers the version of the agent's spec, which must not be lower than at the last check
    /// (I8).
    fn check_spec_version(&mut self, node: &Node, violations: &mut Vec<Violation>) {
        let Ok(record) = Ledger::peek(&node.state_dir) else {
            return;
        };
        let current = record
            .spec
            .map(|spec| (spec.epoch, spec.generation))
            .unwrap_or_default();
        let former = self
            .spec_versions
            .insert(node.name.clone(), current)
            .unwrap_or_default();
        if current < former {
            let message = format!("{} went from {former:?} back to {current:?}", node.name);
            violations.push(("I8", message));
        }
    }
}

fn check_running_releases(node: &Node, violations: &mut Vec<Violation>) {
    for (plugin, digest) in node.kong.running_releases() {
        if !node
            .release_dir(plugin, digest)
            .join("handler.lua")
            .exists()
        {
            let message = format!("{} runs {plugin} {digest} without its files", node.name);
            violations.push(("I1", message));
        }
    }
}

/// The loaded plugins that kctl manages. Only those have a digest.
fn managed_releases(workers: &WorkerSet<Digest>) -> impl Iterator<Item = (&PluginName, &Digest)> {
    workers
        .iter()
        .filter_map(|(plugin, digest)| Some((plugin, digest.as_ref()?)))
}

impl World {
    /// Checks the configuration that a Kong is about to load.
    pub fn check_before_load(&mut self, name: &str) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let prepared = node.kong.prepared.clone();
        let loaded = node.kong.loaded.clone();

        let in_use = self.in_use();
        if let Some(plugin) = in_use.difference(&prepared.listed).next() {
            self.report_violation(
                "I2",
                format!("{name} loads a list without {plugin}, which is in use"),
            );
        }

        let keeps_unmanaged_plugin = prepared
            .listed
            .iter()
            .any(|plugin| plugin.as_str() == UNMANAGED_PLUGIN);
        if !keeps_unmanaged_plugin {
            self.report_violation(
                "I14",
                format!("{name} loads a list without the plugin that was listed by hand"),
            );
        }

        for (plugin, digest) in managed_releases(&loaded) {
            let Some(expected) = self.expectations.get(plugin) else {
                continue;
            };
            let must_stay = expected.installed == Some(*digest)
                && !matches!(expected.request, Some(PluginRequest::Remove(_)));
            if must_stay && !prepared.listed.contains(plugin) {
                self.report_violation(
                    "I2",
                    format!("{name} drops {plugin}, which is not being removed"),
                );
            }
        }
    }

    /// Checks what a Kong has just loaded.
    pub fn check_after_load(&mut self, name: &str) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let mut violations = Vec::new();
        for (plugin, digest) in managed_releases(&node.kong.loaded) {
            let file = std::fs::read(node.release_dir(plugin, digest).join("handler.lua")).ok();
            if file.is_none() || file.as_ref() != self.releases.get(digest) {
                violations.push((
                    "I3",
                    format!("{name} loads {plugin} from files that are not {digest}"),
                ));
            }

            let expected = self.expectations.get(plugin);
            let was_requested = expected.is_some_and(|expected| {
                expected.installed == Some(*digest) || expected.attempted_releases.contains(digest)
            });
            if !was_requested {
                violations.push((
                    "I16",
                    format!("{name} loads {plugin} {digest}, which was not requested"),
                ));
            }
        }
        for (invariant, detail) in violations {
            self.report_violation(invariant, detail);
        }
    }
}
