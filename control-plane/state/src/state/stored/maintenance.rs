//! The commands with which people change a node or a group, and their texts in the audit log.
//!
//! [`crate::state::maintenance`] has the rules that change this data.
//!
//! A [`Grant`] is the position of an entry in the Raft log. Commands quote one to show which
//! earlier decision they rest on.

use std::collections::BTreeSet;

use kctl_protocol::spec::Grant;
use serde::{Deserialize, Serialize};

use super::audit::join_with_commas;
use super::window::Window;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    /// The agent changes nothing on the node. With `drain`, it also takes the node out of its load
    /// balancer.
    Hold {
        drain: bool,
    },
    Unhold,
    /// The agent tries again to reach the desired state, whatever failed before.
    Reconcile,
    /// Removes the node permanently: once nothing of kctl's runs on it, or at once if a person
    /// attests that the machine no longer exists.
    Decommission {
        attested: bool,
    },
    /// Removes the node permanently but leaves its plugins, once its agent has stopped managing
    /// them.
    LeaveWithPlugins,
    /// Cancels a decommission that is not finished. The node gets the group's plugins again.
    Stay,
    /// Forgets a node that has finished leaving; `proof` says how that is known.
    Forget {
        proof: String,
        /// Identifies the agent's report behind `proof`: the number of the agent's start, and the
        /// grant that it answered. `None` in older logs.
        #[serde(default)]
        answer: Option<(u64, Grant)>,
    },
    /// Accepts an agent that was rejected: another installation, or one whose state was restored
    /// from an old copy.
    Readmit {
        /// Identifies the installation of the agent.
        nonce: String,
        /// The number of the agent's start.
        boot: u64,
        /// The log entry that had registered the node's installation when the person decided; zero
        /// if the node was unknown. `None` in older logs.
        #[serde(default)]
        since: Option<Grant>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupChange {
    /// Operations begin nothing new on the group's nodes. Nodes that already act may finish.
    Hold,
    Unhold,
    /// Sets when running plugins may be changed; empty: always.
    Windows(Vec<Window>),
    /// Sets how many nodes the group should have; `None`: any number.
    Expect(Option<u32>),
    /// Declares whether another group uses the same database on purpose.
    SharesDatabase(bool),
    /// Whether agents undo what others change in the plugin configurations that kctl manages.
    HealConfigs(bool),
    /// Whether agents write plugin configurations into the declarative files of nodes without a
    /// database.
    ConfigsInFiles(bool),
    /// Replaces the secret fields of one plugin's configurations that its schema does not mark.
    SecretFields {
        plugin: String,
        paths: BTreeSet<String>,
    },
    /// Sets the public keys that may sign plugins; empty: plugins need no signature.
    Signers(BTreeSet<String>),
    /// Whether the leader undoes a revision of configurations that turns successes into denials.
    UndoDenials(bool),
    /// Limits each wait for traffic, in milliseconds; `None`: the default.
    MaxWatch(Option<u64>),
}

impl NodeChange {
    /// The verb of the audit record.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Hold { drain: false } => "node.hold",
            Self::Hold { drain: true } => "node.drain",
            Self::Unhold => "node.unhold",
            Self::Reconcile => "node.reconcile",
            Self::Decommission { .. } | Self::LeaveWithPlugins => "node.decommission",
            Self::Stay => "node.cancel-decommission",
            Self::Forget { .. } => "node.forget",
            Self::Readmit { .. } => "node.readmit",
        }
    }

    /// The detail of the audit record.
    pub fn detail(&self) -> String {
        match self {
            Self::Hold { .. } | Self::Unhold | Self::Reconcile | Self::Stay => String::new(),
            Self::LeaveWithPlugins => "keeps its plugins".into(),
            Self::Decommission { attested: true } => "attested to be gone".into(),
            Self::Decommission { attested: false } => "once it is empty".into(),
            Self::Forget { proof, .. } => proof.clone(),
            Self::Readmit { boot, .. } => format!("start {boot}"),
        }
    }
}

impl GroupChange {
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Hold => "group.hold",
            Self::Unhold => "group.unhold",
            Self::Windows(_) => "group.windows",
            Self::Expect(_) => "group.expect-nodes",
            Self::SharesDatabase(_) => "group.shared-database",
            Self::HealConfigs(_) => "group.config-drift",
            Self::ConfigsInFiles(_) => "group.own-config",
            Self::SecretFields { .. } => "group.secret-fields",
            Self::Signers(_) => "group.signed-by",
            Self::UndoDenials(_) => "group.config-denials",
            Self::MaxWatch(_) => "group.max-watch",
        }
    }

    pub fn detail(&self) -> String {
        match self {
            Self::Hold | Self::Unhold => String::new(),
            Self::Windows(windows) => join_with_commas(windows),
            Self::Expect(nodes) => nodes.map_or_else(|| "any number".into(), |n| n.to_string()),
            Self::SharesDatabase(true) => "shared".into(),
            Self::SharesDatabase(false) => "its own".into(),
            Self::ConfigsInFiles(true) => "written by kctl".into(),
            Self::ConfigsInFiles(false) => "left to its owner".into(),
            Self::HealConfigs(true) => "heal".into(),
            Self::UndoDenials(true) => "undo".into(),
            Self::HealConfigs(false) | Self::UndoDenials(false) => "report".into(),
            Self::SecretFields { plugin, paths } => {
                format!("{plugin}: {}", join_with_commas(paths))
            }
            Self::Signers(keys) => join_with_commas(keys),
            Self::MaxWatch(Some(ms)) => format!("{ms} ms"),
            Self::MaxWatch(None) => "default".into(),
        }
    }
}
