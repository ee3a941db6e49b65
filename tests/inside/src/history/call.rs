//! The calls that clients make in the linearizability tests, and their results.
//!
//! A test sends each [`Call`] to real members. The checker later performs the same call on a plain
//! [`ClusterState`], and compares the results. A node's *boot* counts the starts of its agent.

use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::time::Timestamp;
use kctl_state::state::audit::Audit;
use kctl_state::state::model::{NodeFacts, Release};
use kctl_state::state::operation::{Operation, OperationStep, StepKind};
use kctl_state::state::{ClusterState, Command, LogStamp, apply};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// In a history: `"f"` names the variant, `"value"` holds its fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "value", rename_all = "lowercase")]
pub enum Call {
    /// Registers a node. Rejected if a later boot of it is known (`SUPERSEDED`).
    Register { node: NodeId, boot: u64 },
    /// Reads the latest boot of a node, or null.
    Read { node: NodeId },
    /// Registers a release of a plugin.
    Release { plugin: PluginName },
    /// Starts an operation, which locks the plugin (`PLUGIN_BUSY` for others). A repeated request
    /// is accepted and changes nothing.
    Start {
        operation: String,
        plugin: PluginName,
        request: String,
    },
    /// Reads the operation that locks a plugin, or null.
    Holder { plugin: PluginName },
    /// Proposes any command, written as in the log.
    Propose(Box<Command>),
}

/// The result that a client sees: `"accepted"`, the code of a rejection, or the value that it read.
pub type CallResult = Value;

fn group() -> GroupName {
    GroupName::parse("default").unwrap()
}

fn digest(plugin: &PluginName) -> Digest {
    Digest::of(plugin.as_str().as_bytes())
}

impl Call {
    /// The command to propose; `None` for a read.
    pub fn command(&self) -> Option<Command> {
        match self {
            Self::Register { node, boot } => Some(Command::RegisterNode {
                node: node.clone(),
                group: group(),
                nonce: "history".into(),
                boot: *boot,
                facts: NodeFacts::default(),
            }),
            Self::Release { plugin } => Some(Command::RegisterRelease {
                release: build_release(plugin),
            }),
            Self::Start {
                operation,
                plugin,
                request,
            } => {
                let operation = Box::new(build_install(operation, plugin, request));
                Some(Command::StartOperation { operation })
            }
            Self::Propose(command) => Some((**command).clone()),
            Self::Read { .. } | Self::Holder { .. } => None,
        }
    }

    /// Answers a read from `state`. For other calls the result is null.
    pub fn read_from(&self, state: &ClusterState) -> CallResult {
        match self {
            Self::Read { node } => json!(state.nodes.get(node).map(|n| n.boot)),
            Self::Holder { plugin } => {
                json!(
                    state
                        .plugin(&group(), plugin)
                        .and_then(|p| p.operation.clone())
                )
            }
            _ => Value::Null,
        }
    }

    /// Performs this call alone on `state` and returns the result.
    pub fn perform(&self, state: &mut ClusterState) -> CallResult {
        let Some(command) = self.command() else {
            return self.read_from(state);
        };
        // Clients do not see the position in the log, so any will do.
        let stamp = LogStamp {
            index: 1,
            offset: 0,
            proposed_at: Timestamp(1),
        };
        let result = to_call_result(&apply(state, stamp, command));
        // The audit log depends on the order of the calls. Without it, states that are otherwise
        // equal compare as equal.
        state.audit = Audit::default();
        result
    }
}

/// The result of a proposal, as a client sees it.
pub fn to_call_result<T>(outcome: &Result<T, Fault>) -> CallResult {
    match outcome {
        Ok(_) => json!("accepted"),
        Err(fault) => json!(fault.code),
    }
}

fn build_release(plugin: &PluginName) -> Release {
    Release {
        plugin: plugin.clone(),
        version: "1.0.0".into(),
        digest: digest(plugin),
        files: Vec::new(),
        registered_at: Timestamp(1),
        retained: false,
        provisional: false,
        signatures: Default::default(),
        origin: None,
        libraries: Vec::new(),
        extras: Vec::new(),
        nginx: Vec::new(),
    }
}

/// An install without nodes.
fn build_install(id: &str, plugin: &PluginName, request: &str) -> Operation {
    let operation = json!({
        "id": id, "kind": "Install", "plugin": plugin, "group": group(), "target": "AllNodes",
        "release": digest(plugin), "version": "1.0.0", "previous_version": "", "previous": null,
        "policy": {"waves": [], "max_parallel": 1, "max_failures": 0, "node_deadline_ms": 1000},
        "request_id": request, "request_body": id, "reason": "",
        "created_at": Timestamp(1), "finished_at": null,
        "phase": "Pending", "error": null,
        "steps": [OperationStep::new(StepKind::Stage, 0, [])], "cursor": 0,
        "applier": null, "entities": {}, "rerecorded": 0,
    });
    serde_json::from_value(operation).unwrap()
}
