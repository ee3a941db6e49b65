//! Remembers the plugins that were already in Kong's `plugins` setting when an operation took them
//! over, and replaced their owner's files with a release of kctl.
//!
//! The rollback of a first install drops the plugin from `plugins`. That of a takeover must not: it
//! gives the plugin back, and Kong runs the owner's copy again.

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::spec::PluginSpec;
use serde::{Deserialize, Serialize};

/// Each plugin that was taken over, with the operation that did it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeovers(BTreeMap<PluginName, OperationId>);

impl Takeovers {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes that the agent is about to change the plugin for `spec`. `is_takeover` is true if
    /// others have listed the plugin, and the agent did not manage it until now.
    pub fn record_change(&mut self, plugin: &PluginName, spec: &PluginSpec, is_takeover: bool) {
        if is_takeover && spec.enabled.is_some() && !spec.operation.is_empty() {
            self.0.insert(plugin.clone(), spec.operation.clone());
        } else if self.0.get(plugin) != Some(&spec.operation) {
            // Another operation changes the plugin, so the takeover can no longer be rolled back.
            self.0.remove(plugin);
        }
    }

    /// Whether `spec` rolls back the operation that took the plugin over.
    pub fn gives_back(&self, plugin: &PluginName, spec: &PluginSpec) -> bool {
        spec.enabled.is_none() && self.0.get(plugin) == Some(&spec.operation)
    }
}
