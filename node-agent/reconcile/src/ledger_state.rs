//! The content of the ledger, the agent's state file: the current spec, the last list of plugins
//! that Kong was proven to run, and past attempts.
//!
//! The agent never goes back to an older spec, not even after a restart (invariant I8 in
//! invariants.md). A spec's `generation` grows with every change. Its `epoch` distinguishes a
//! cluster that was restored from a backup from the original.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::spec::{Failure, NodeSpec, ReleaseRef};
use kctl_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::action::Grants;
use crate::attempts::Attempts;
use crate::next_start::NextStart;
use crate::reconcile::DrainState;
use crate::takeovers::Takeovers;
use crate::wanted::WantedPlugins;

/// The content of the ledger. The field names are the disk format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LedgerState {
    pub node: Option<NodeId>,
    /// The random id of this installation. It reveals a copy of the directory on another machine.
    pub nonce: String,
    /// The number of starts of the agent.
    pub boot: u64,
    pub spec: Option<NodeSpec>,
    /// `spec` may lack parts, so the leader may send other content under the same generation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_spec_partial: bool,
    /// The last list of plugins that Kong was proven to run, with the changes of `next_start`. A
    /// rollback returns to it.
    pub proven: WantedPlugins,
    /// The names that this agent has added to Kong's `plugins`. It leaves all others alone.
    pub managed: BTreeSet<PluginName>,
    pub attempts: Attempts,
    /// Each change of Kong gets a numbered link directory, with links to the releases to load.
    /// Those up to this number may exist or have existed. The numbers are never reused.
    #[serde(rename = "generation")]
    pub reserved_link_dirs: u64,
    /// A reload has failed, and `proven` is not restored yet.
    #[serde(rename = "put_back_due")]
    pub rollback_due: bool,
    /// When the agent last changed what Kong loads.
    #[serde(default)]
    pub last_reload: Option<Timestamp>,
    /// Plugins whose files were restored after others changed them, without a reload of Kong since.
    #[serde(default)]
    pub tainted: BTreeSet<PluginName>,
    /// Plugins that the agent leaves unchanged, because the cluster's specs may be out of date:
    /// after a move to a restored cluster, or after this agent has replaced another one.
    ///
    /// The value is the release that the cluster had enabled at that time, if any. Once the cluster
    /// enables something else, that is a new decision, and the plugin is no longer held.
    #[serde(default)]
    pub held: BTreeMap<PluginName, Option<ReleaseRef>>,
    /// Whether the node is in its load balancer.
    #[serde(default)]
    pub traffic: DrainState,
    /// Releases that were put into kong.conf while Kong was down.
    #[serde(default)]
    pub next_start: NextStart,
    /// Set if a container has started without a spec. When the first spec arrives, all plugins that
    /// it enables are added to `managed`, even those that the user has listed too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_over: bool,
    /// The plugins that the container took from its fallback directory, if it started that way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<BTreeMap<PluginName, ReleaseRef>>,
    /// Plugins that the user had listed before an operation made them kctl's. A rollback of that
    /// operation gives them back. This is unrelated to `takes_over` and [`Self::take_over`].
    #[serde(default, skip_serializing_if = "Takeovers::is_empty")]
    pub takeovers: Takeovers,
}

impl LedgerState {
    /// Counts another start of the agent. All other state stays, above all the spec.
    pub fn restart(&mut self) {
        self.boot += 1;
        // A mutant is a bug that tests switch on, to show that they would catch it.
        if Mutant::FenceForgotten.is_planted() {
            self.spec = None;
        }
    }

    /// Becomes a new installation that follows no cluster yet. It still knows which plugins on the
    /// node are kctl's.
    pub fn start_over(&mut self, nonce: String) {
        let former = std::mem::take(self);
        self.nonce = nonce;
        self.inherit(former);
    }

    /// Replaces the `former` agent of the same Kong and Lua directory, and inherits its plugins.
    /// Plugins that the spec does not name yet go into `held`, so they stay loaded until the
    /// cluster has adopted or installed them.
    pub fn take_over(&mut self, former: Self) {
        self.inherit(former);
        self.hold_proven_plugins();
        if let Some(spec) = &self.spec {
            self.held
                .retain(|plugin, _| !spec.plugins.contains_key(plugin));
        }
    }

    fn hold_proven_plugins(&mut self) {
        let plugins = self.proven.listed.keys();
        self.held = plugins.map(|plugin| (plugin.clone(), None)).collect();
    }

    /// Takes the fields that describe the node's plugins, and none that belong to a cluster.
    fn inherit(&mut self, former: Self) {
        self.proven = former.proven;
        self.managed = former.managed;
        self.reserved_link_dirs = former.reserved_link_dirs;
        self.tainted = former.tainted;
    }

    /// Records that the releases of `plugins` have failed, and that Kong has to return to `former`.
    pub fn abandon(&mut self, plugins: &Grants, former: WantedPlugins, failure: &Failure) {
        for (plugin, grant) in plugins {
            self.attempts.fail(plugin, *grant, failure.clone());
        }
        self.proven = former;
        self.rollback_due = true;
    }

    /// Whether the agent should switch to `spec`; false if it follows the same one already.
    ///
    /// # Errors
    /// `STALE_SPEC` for an older spec, `SPEC_CONFLICT` for the same generation with other content,
    /// `EPOCH_CHANGED` for a cluster that this node is not approved to move to.
    pub fn admits(&self, spec: &NodeSpec) -> Result<bool, Fault> {
        let Some(current) = &self.spec else {
            return Ok(true);
        };
        if spec.epoch != current.epoch {
            // A spec names the former epoch once a person has approved the node's move.
            if spec.supersedes == Some(current.epoch) {
                return Ok(true);
            }
            return Err(Fault::new(
                Code::EPOCH_CHANGED,
                format!(
                    "the control plane has epoch {}, but this node follows epoch {}",
                    spec.epoch, current.epoch
                ),
            )
            .hint(format!("kctl node approve {}", spec.node)));
        }

        // The epochs are equal from here on; only the messages show them.
        let new = (spec.epoch, spec.generation);
        let old = (current.epoch, current.generation);
        if is_older(spec, current) {
            return Err(Fault::new(
                Code::STALE_SPEC,
                format!("generation {new:?} is older than {old:?}"),
            ));
        }
        let is_same_generation = spec.generation == current.generation;
        if is_same_generation && !self.is_spec_partial && spec.hash() != current.hash() {
            return Err(Fault::new(
                Code::SPEC_CONFLICT,
                format!("generation {new:?} was received before with other content"),
            ));
        }
        Ok(*current != *spec)
    }

    /// Makes `spec` the current one. The caller has checked it with [`Self::admits`].
    pub fn follow(&mut self, spec: NodeSpec) {
        let changes_epoch = self
            .spec
            .as_ref()
            .is_some_and(|current| current.epoch != spec.epoch);
        if changes_epoch {
            // Attempts refer to log positions, and those of the two clusters are not comparable.
            self.attempts = Attempts::default();
            self.hold_all_plugins(&spec);
        }

        self.end_superseded_holds(&spec);
        self.attempts
            .retain(|plugin| spec.plugins.contains_key(plugin));

        let is_first_spec_of_container = std::mem::take(&mut self.takes_over);
        if is_first_spec_of_container {
            self.manage_enabled_plugins(&spec);
        }
        self.spec = Some(spec);
        self.is_spec_partial = false;
    }

    /// A plugin is no longer held once the cluster wants something else for it, or an operation
    /// enables the same release again.
    fn end_superseded_holds(&mut self, spec: &NodeSpec) {
        self.held
            .retain(|plugin, enabled_when_held| match spec.plugins.get(plugin) {
                Some(_) if spec.enabling.contains(plugin) => false,
                Some(plugin_spec) => plugin_spec.enabled == *enabled_when_held,
                // The cluster has made no decision about this plugin.
                None => true,
            });
    }

    fn manage_enabled_plugins(&mut self, spec: &NodeSpec) {
        for (plugin, plugin_spec) in &spec.plugins {
            if plugin_spec.enabled.is_some() {
                self.managed.insert(plugin.clone());
            }
        }
    }

    /// Holds the plugins that the node runs, and those in the first `spec` of a new epoch.
    fn hold_all_plugins(&mut self, spec: &NodeSpec) {
        self.hold_proven_plugins();
        for (plugin, plugin_spec) in &spec.plugins {
            self.held
                .insert(plugin.clone(), plugin_spec.enabled.clone());
        }
    }
}

/// Compares two specs of the same epoch.
fn is_older(spec: &NodeSpec, current: &NodeSpec) -> bool {
    // Tests can plant the bug that the previous generation is still accepted.
    if Mutant::FenceOffByOne.is_planted() {
        return spec.generation + 1 < current.generation;
    }
    spec.generation < current.generation
}
