//! Invariants that can be checked from outside of the product. Their numbers are those of ARCHITECTURE.md.
//!
//! I1, I2, I3, I8, I14 and I16 are here. I4 (acknowledged operations exist), I9 (only entities of plugins that are
//! being removed are deleted) and convergence are in [`crate::people`] and [`crate::kong`]. The others concern internal
//! state; see the simulation.

use std::collections::{BTreeMap, BTreeSet};

use kctl_node_agent::ledger::Ledger;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;

use crate::node::FOREIGN;
use crate::world::{PluginRequest, World};

/// The state at the last check.
#[derive(Debug, Default)]
pub struct Ghost {
    stored: BTreeMap<(String, PluginName), BTreeSet<Digest>>,
    fences: BTreeMap<String, (u64, u64)>,
}

impl Ghost {
    /// Checks all disks and, if `fences`, the ledgers too, which takes longer.
    pub fn look(&mut self, world: &mut World, fences: bool) {
        let mut broken = Vec::new();
        for node in world.nodes.values() {
            for (plugin, digest) in node.running() {
                if !node.release(plugin, digest).join("handler.lua").exists() {
                    broken.push((
                        "I1",
                        format!("{} runs {plugin} {digest} without its files", node.name),
                    ));
                }
            }
            for (plugin, expected) in &world.expectations {
                let stored = node.stored(plugin);
                let key = (node.name.clone(), plugin.clone());
                let former = self.stored.insert(key, stored.clone()).unwrap_or_default();
                let Some(PluginRequest::Remove(digest)) = expected.asked else {
                    continue;
                };
                if former.contains(&digest) && !stored.contains(&digest) {
                    let runs = |n: &&crate::node::Node| n.running().any(|r| r == (plugin, &digest));
                    if let Some(other) = world.nodes.values().find(runs) {
                        let message = format!(
                            "{} deleted {plugin} {digest} while {} runs it",
                            node.name, other.name
                        );
                        broken.push(("I1", message));
                    }
                }
            }
            if fences && let Ok(record) = Ledger::peek(&node.state_dir) {
                let fence = record
                    .spec
                    .map(|s| (s.epoch, s.generation))
                    .unwrap_or_default();
                let former = self
                    .fences
                    .insert(node.name.clone(), fence)
                    .unwrap_or_default();
                if fence < former {
                    broken.push((
                        "I8",
                        format!("{} went from {former:?} back to {fence:?}", node.name),
                    ));
                }
            }
        }
        broken
            .into_iter()
            .for_each(|(law, detail)| world.broken(law, detail));
    }
}

impl World {
    /// Checks the configuration that a Kong is about to load.
    pub fn judge_load(&mut self, name: &str) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let prepared = node.prepared.clone();
        let loaded = node.loaded.clone();
        if let Some(lacking) = self
            .in_use()
            .iter()
            .find(|plugin| !prepared.listed.contains(*plugin))
        {
            self.broken(
                "I2",
                format!("{name} loads a list without {lacking}, which is in use"),
            );
        }
        if !prepared.listed.iter().any(|p| p.as_str() == FOREIGN) {
            self.broken(
                "I14",
                format!("{name} loads a list without the plugin that was listed by hand"),
            );
        }
        for (plugin, digest) in loaded.iter().filter_map(|(p, d)| Some((p, d.as_ref()?))) {
            let Some(expected) = self.expectations.get(plugin) else {
                continue;
            };
            let stays = expected.present == Some(*digest)
                && !matches!(expected.asked, Some(PluginRequest::Remove(_)));
            if stays && !prepared.listed.contains(plugin) {
                self.broken(
                    "I2",
                    format!("{name} drops {plugin}, which is not being removed"),
                );
            }
        }
    }

    /// Checks what a Kong has just loaded.
    pub fn judge_loaded(&mut self, name: &str) {
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let mut broken = Vec::new();
        for (plugin, digest) in node
            .loaded
            .iter()
            .filter_map(|(p, d)| Some((p, d.as_ref()?)))
        {
            let file = std::fs::read(node.release(plugin, digest).join("handler.lua")).ok();
            if file.is_none() || file.as_ref() != self.releases.get(digest) {
                broken.push((
                    "I3",
                    format!("{name} loads {plugin} from files that are not {digest}"),
                ));
            }
            let expected = self.expectations.get(plugin);
            let known =
                expected.is_some_and(|w| w.present == Some(*digest) || w.tried.contains(digest));
            if !known {
                broken.push((
                    "I16",
                    format!("{name} loads {plugin} {digest}, which was not requested"),
                ));
            }
        }
        broken
            .into_iter()
            .for_each(|(law, detail)| self.broken(law, detail));
    }
}
