//! Tracks arranged releases: those that the agent put into kong.conf while Kong was down.
//!
//! The ledger's proven list is the last one that Kong was seen to run, and the target of a
//! rollback. An arranged release enters that list at once, because the former release may be why
//! Kong is down. So this type remembers that the release has not run yet. The agent reports it as
//! loaded only after Kong has started with it.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Grant, NodeSpec, PluginSpec};
use serde::{Deserialize, Serialize};

use crate::attempts::Attempts;
use crate::wanted::WantedPlugins;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextStart {
    /// The last arranged release of each plugin. It stays after Kong's start, for the status.
    arranged: BTreeMap<PluginName, Digest>,
    /// Plugins whose arranged release no Kong was seen to run yet.
    awaited: BTreeSet<PluginName>,
}

impl NextStart {
    /// Records that kong.conf has `wanted` now, after a change of `plugin`.
    pub fn record_arranged(
        &mut self,
        plugin: &PluginName,
        grant: Grant,
        wanted: &WantedPlugins,
        attempts: &mut Attempts,
    ) {
        // Earlier preflights may have run on another version of Kong.
        attempts.reset(plugin, grant);
        if let Some(release) = wanted.listed.get(plugin) {
            self.arranged.insert(plugin.clone(), release.digest);
            self.awaited.insert(plugin.clone());
        } else {
            self.arranged.remove(plugin);
            self.awaited.remove(plugin);
        }
    }

    /// Records each plugin of the spec whose release in `wanted` is not the `proven` one.
    pub fn record_arranged_changes(
        &mut self,
        spec: &NodeSpec,
        proven: &WantedPlugins,
        wanted: &WantedPlugins,
        attempts: &mut Attempts,
    ) {
        for (plugin, PluginSpec { grant, .. }) in &spec.plugins {
            if wanted.listed.get(plugin) != proven.listed.get(plugin) {
                self.record_arranged(plugin, *grant, wanted, attempts);
            }
        }
    }

    /// Records that a running Kong was proven.
    pub fn confirm(&mut self) {
        self.awaited.clear();
    }

    pub fn last_arranged(&self, plugin: &PluginName) -> Option<Digest> {
        self.arranged.get(plugin).copied()
    }

    /// Whether no Kong was seen to run the plugin's arranged release yet.
    pub fn awaits(&self, plugin: &PluginName) -> bool {
        self.awaited.contains(plugin)
    }

    /// Whether any plugin waits for Kong to start.
    pub fn is_awaited(&self) -> bool {
        !self.awaited.is_empty()
    }
}
