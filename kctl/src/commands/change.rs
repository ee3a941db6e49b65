//! `kctl history` and `kctl undo`. A change is what one command did in a group.

// The verbs.
pub mod history;
pub mod undo;

// Their parts.
mod details;
mod follow;
mod plan;
mod releases;
pub mod text;

use kctl_client::CommandContext;
use kctl_protocol::codes::{Class, Code};
use kctl_protocol::fault::Fault;
use kctl_protocol::level::FeatureLevel;

/// Returns `answer`, unless it has failed because the members are too old to record changes. Then
/// the error says that `what` needs feature level 6, and suggests the `alternative` command.
///
/// Asking for the level only after a failure saves an urgent undo one request.
pub(crate) async fn explain_old_members<T>(
    ctx: &CommandContext,
    answer: Result<T, Fault>,
    what: &str,
    alternative: &str,
) -> Result<T, Fault> {
    if answer.as_ref().is_err_and(may_lack_service)
        && let Err(fault) = ctx.client.require_level(FeatureLevel::SIX, what).await
        && fault.code == Code::FEATURE_LEVEL
    {
        return Err(fault.hint(format!("until all members are upgraded: {alternative}")));
    }
    answer
}

/// Whether an older member could answer an unknown gRPC method with this error. If it checks
/// permissions, it denies such a method.
fn may_lack_service(fault: &Fault) -> bool {
    matches!(
        fault.code,
        Code::FEATURE_LEVEL | Code::INTERNAL | Code::NOT_FOUND
    ) || matches!(fault.code.class(), Class::Denied)
}
