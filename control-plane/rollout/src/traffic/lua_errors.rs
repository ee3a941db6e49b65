//! Attributes the uncaught Lua errors in the agents' reports to plugins, releases and operations.
//!
//! Agents report the exits of a plugin server in Go in the same form ([`LuaError::is_exit`]).

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::traffic::LuaError;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind};

use crate::fleet::Fleet;

pub fn code_of(error: &LuaError) -> Code {
    if error.is_exit {
        Code::PLUGIN_SERVER_DOWN
    } else {
        Code::PLUGIN_THROWS
    }
}

/// The node's errors whose plugin is known.
pub fn plugin_errors(status: &NodeStatus) -> impl Iterator<Item = &LuaError> {
    status
        .traffic
        .iter()
        .flat_map(|traffic| &traffic.errors)
        .filter(|error| has_plugin(error))
}

/// Whether the error names its plugin. Kong 3 logs the error of a timer without a stack, so an
/// error that a library raises there may belong to any plugin.
pub(super) fn has_plugin(error: &LuaError) -> bool {
    !error.plugin.is_empty()
}

/// Whether a running operation installs or removes the release that has the error. That operation
/// answers for the error, so it is no side effect of another change.
pub(super) fn has_own_operation(state: &ClusterState, group: &GroupName, error: &LuaError) -> bool {
    let Ok(plugin) = PluginName::parse(&error.plugin) else {
        return false;
    };
    state.operation_on(group, &plugin).is_some_and(|operation| {
        operation.kind == OperationKind::Remove || error.release == Some(operation.release)
    })
}

/// Whether no node of the group has seen this error in the release that the operation replaces.
pub(super) fn is_new_in_release(
    state: &ClusterState,
    fleet: &Fleet,
    operation: &Operation,
    error: &LuaError,
) -> bool {
    // If `previous` is `None`, it matches the errors of a copy that was installed by hand.
    let nodes = state.nodes_of(&operation.group);
    !nodes
        .filter_map(|(node, _)| fleet.status(node))
        .flat_map(plugin_errors)
        .any(|former| former.release == operation.previous && error.repeats(former))
}
