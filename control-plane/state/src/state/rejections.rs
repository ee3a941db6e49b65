//! Builds the rejections that several handlers share. The API's checks before a proposal use them
//! too.

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::operation_id::OperationId;

use super::command::Rejection;

/// The state has changed since the command was decided.
pub(super) fn superseded(message: impl Into<String>) -> Rejection {
    Rejection::new(Code::SUPERSEDED, message)
}

pub fn unknown_group(group: &GroupName) -> Rejection {
    Rejection::new(Code::GROUP_NOT_FOUND, format!("there is no group {group}"))
        .hint("kctl group list")
}

pub fn not_installed(plugin: &PluginName, group: &GroupName) -> Rejection {
    let message = format!("{plugin} is not installed in group {group}");
    Rejection::new(Code::PLUGIN_NOT_INSTALLED, message).hint("kctl plugin list")
}

pub(super) fn locked(
    lock_holder: &OperationId,
    plugin: &PluginName,
    group: &GroupName,
) -> Rejection {
    let message = format!("operation {lock_holder} holds {plugin} in group {group}");
    Rejection::new(Code::PLUGIN_BUSY, message)
        .hint(format!("kctl operation status {lock_holder} -w"))
}

pub fn id_reused(id: &str) -> Rejection {
    Rejection::new(
        Code::REQUEST_ID_REUSED,
        format!("request id {id} was used for another request"),
    )
    .hint("use a new --request-id for a new request")
}
