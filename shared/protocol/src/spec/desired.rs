//! The desired state of a node, which the leader computes and sends to the node's agent.
//!
//! The agent recomputes [`NodeSpec::hash`] and rejects a spec whose hash differs. So a new field
//! must stay out of the hash while it is unset: an agent of another format still starts its pods,
//! and undoes releases.
//!
//! A [`Grant`] is the position of the log entry that allowed the node to act. Grants are hashed,
//! so a new grant makes the leader send the spec again. A field that changes only together with a
//! grant therefore reaches the agent even if it is not hashed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{Grant, Purpose, ReleaseRef};
use crate::configs::{ConfigTask, Finishing, SecretFields};
use crate::digest::Digest;
use crate::fault::Fault;
use crate::name::{NodeId, PluginName};
use crate::operation_id::OperationId;
use crate::probe::Probe;
use crate::rehearsal::RehearsalTask;

/// The desired state of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    pub node: NodeId,
    /// Epoch of the cluster. It changes when the cluster is restored from a backup. The agent
    /// rejects specs of another epoch.
    pub epoch: u64,
    /// Epoch of the node's former cluster, if the node was approved to move from there to `epoch`.
    #[serde(default)]
    pub supersedes: Option<u64>,
    /// Log index of the last entry that changed any spec. The agent rejects a lower one.
    pub generation: u64,
    pub plugins: BTreeMap<PluginName, PluginSpec>,
    /// Deleting or re-creating a plugin's configurations in Kong, if this node does it for its
    /// group.
    pub task: Option<EntityTask>,
    /// The tasks of other operations, to work on together with `task`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_tasks: Vec<EntityTask>,
    /// Set while a person blocks changes to the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<HoldSpec>,
    /// Work on the configurations that kctl manages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configs: Option<ConfigTask>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: SecretFields,
    #[serde(default, skip_serializing_if = "SignaturePolicy::is_empty")]
    pub signed: SignaturePolicy,
    /// The plugins whose effect on traffic the agent must watch, each with its test requests.
    /// Not hashed; it changes only with a grant.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub watch: BTreeMap<PluginName, Vec<Probe>>,
    /// The node leaves the cluster and keeps its plugins. kctl then no longer corrects them before
    /// Kong starts. Not hashed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub released: bool,
    /// Why each plugin changes, unless it is an ordinary change. The purpose decides which limits
    /// apply. Not hashed; it changes only with a grant.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub purposes: BTreeMap<PluginName, Purpose>,
    /// Plugins whose operations wait only for their configurations. Not hashed; a plugin is added
    /// only with a new grant for `configs`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub finishing: Finishing,
    /// The plugins whose preflight on this node includes a rehearsal. Not hashed; a plugin is added
    /// only with a new grant.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rehearsals: BTreeMap<PluginName, RehearsalTask>,
    /// Plugins whose new schema may lack fields that configurations have set to other values than
    /// the default. Not hashed; a plugin is added with the grant of its preflight.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub may_drop_values: BTreeSet<PluginName>,
    /// Watched plugins that the agent rolls back by itself if they fail every request and no leader
    /// answers. Not hashed; it changes only with a grant.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub may_roll_back: BTreeSet<PluginName>,
    /// Likewise the revisions of configurations, if this agent has written them. Each has the key
    /// under which the agent counts the answers on its routes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub may_take_back: BTreeMap<u32, String>,
    /// Plugins that a wave of an operation loads on this node now. After a restore from a backup,
    /// the agent leaves a plugin alone if node and backup disagree about it; being listed here ends
    /// that. Not hashed; it changes only with a grant.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub enabling: BTreeSet<PluginName>,
}

/// Who may sign releases, and the signatures of those that the spec names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignaturePolicy {
    /// Public keys. If there are any, the agent uses only releases that one of them signed.
    pub keys: BTreeSet<String>,
    pub signatures: BTreeMap<Digest, BTreeSet<String>>,
}

impl SignaturePolicy {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.signatures.is_empty()
    }

    /// Checks a release against these keys and, if there are any, also against the node's
    /// `node_keys`.
    ///
    /// # Errors
    /// As [`crate::signature::check`].
    pub fn check(
        &self,
        node_keys: &BTreeSet<String>,
        plugin: &PluginName,
        digest: &Digest,
    ) -> Result<(), Fault> {
        let signatures = || {
            self.signatures
                .get(digest)
                .into_iter()
                .flatten()
                .map(String::as_str)
        };
        crate::signature::check(node_keys, signatures(), plugin, digest)?;
        crate::signature::check(&self.keys, signatures(), plugin, digest)
    }
}

/// A hold on a node: its agent begins no change, but finishes the changes and rollbacks that it
/// has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldSpec {
    /// The node is also taken out of its load balancer.
    pub drain: bool,
}

impl NodeSpec {
    /// A spec that asks for nothing.
    pub fn empty(node: NodeId, epoch: u64, generation: u64) -> Self {
        Self {
            node,
            epoch,
            supersedes: None,
            generation,
            plugins: BTreeMap::new(),
            task: None,
            more_tasks: Vec::new(),
            hold: None,
            configs: None,
            secrets: BTreeMap::new(),
            signed: Default::default(),
            watch: Default::default(),
            released: false,
            purposes: BTreeMap::new(),
            may_drop_values: BTreeSet::new(),
            may_roll_back: BTreeSet::new(),
            may_take_back: BTreeMap::new(),
            enabling: BTreeSet::new(),
            finishing: BTreeMap::new(),
            rehearsals: BTreeMap::new(),
        }
    }

    pub fn entity_tasks(&self) -> impl Iterator<Item = &EntityTask> {
        self.task.iter().chain(&self.more_tasks)
    }

    pub fn purpose(&self, plugin: &PluginName) -> Purpose {
        self.purposes.get(plugin).copied().unwrap_or_default()
    }

    /// The hash of the spec, in hex. It leaves out `generation`, `supersedes`, and the fields whose
    /// comments say so.
    pub fn hash(&self) -> String {
        let mut hasher = Sha256::new();
        let body = (&self.node, self.epoch, &self.plugins, &self.task);
        // Ordered maps and no floats: the encoding is deterministic and cannot fail.
        hasher.update(serde_json::to_vec(&body).unwrap_or_default());

        // Later additions are hashed only if present, so that a spec without them keeps the hash
        // that an agent has stored.
        if let Some(hold) = &self.hold {
            hasher.update(serde_json::to_vec(hold).unwrap_or_default());
        }
        if let Some(configs) = &self.configs {
            hasher.update(serde_json::to_vec(configs).unwrap_or_default());
        }
        if !self.secrets.is_empty() {
            hasher.update(serde_json::to_vec(&self.secrets).unwrap_or_default());
        }
        if !self.signed.is_empty() {
            hasher.update(serde_json::to_vec(&self.signed).unwrap_or_default());
        }
        if !self.more_tasks.is_empty() {
            hasher.update(serde_json::to_vec(&self.more_tasks).unwrap_or_default());
        }
        if !self.may_take_back.is_empty() {
            hasher.update(serde_json::to_vec(&self.may_take_back).unwrap_or_default());
        }
        Digest(hasher.finalize().into()).hex()
    }
}

/// The desired state of one plugin on a node. The agent does not touch plugins that the spec does
/// not name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginSpec {
    pub grant: Grant,
    /// The operation behind the grant; empty if no operation is changing the plugin.
    pub operation: OperationId,
    /// The release that Kong must load. With `None`, the `plugins` directive of kong.conf must not
    /// list the plugin.
    pub enabled: Option<ReleaseRef>,
    /// Files that must be on the node. Always includes `enabled`. Other releases of this plugin are
    /// deleted as soon as neither the directive nor a living worker needs them.
    pub staged: BTreeSet<ReleaseRef>,
    /// A release to test together with the node's other plugins. The test uses a second, temporary
    /// Kong, and does not touch the running one.
    pub preflight: Option<ReleaseRef>,
    /// Start the temporary Kong even if `kong config parse` loads the plugins without an error.
    #[serde(default)]
    pub boot: bool,
    /// Take over a plugin of this name that is already in `plugins`, without changing it.
    #[serde(default)]
    pub adopt: bool,
    /// The preflight does not check the plugin's configurations in Kong against the new release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force_config: bool,
}

/// Work on Kong's plugin entities for one node of a group: delete or re-create the listed ids, then
/// scan and keep scanning. The node works only while it holds the lease (see the agent protocol's
/// `Welcome.lease_ms`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntityTask {
    pub grant: Grant,
    pub operation: OperationId,
    pub plugin: PluginName,
    pub delete: BTreeSet<String>,
    /// Ids of saved entities that the agent re-creates unchanged where they are missing.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub attach: BTreeSet<String>,
    /// Only scan: delete, save and re-create nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scan_only: bool,
}
