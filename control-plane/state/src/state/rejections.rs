//! Builds the rejections that several handlers share. The API's checks before a proposal use them
//! too.

use kctl_protocol::codes::Code;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::operation_label::OperationLabel;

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

pub(super) fn locked(plugin: &PluginName, group: &GroupName) -> Rejection {
    let message = format!("an operation is changing {plugin} in group {group}");
    let watch = OperationLabel::of_plugin(plugin, group).suggest_watch();
    Rejection::new(Code::PLUGIN_BUSY, message).hint(watch)
}

pub fn id_reused(id: &str) -> Rejection {
    Rejection::new(
        Code::REQUEST_ID_REUSED,
        format!("request id {id} was used for another request"),
    )
    .hint("use a new --request-id for a new request")
}
