//! `kctl history` and `kctl undo`. A *change* is what one command did in a group.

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

/// Turns an older member's answer to a call of the change service into `FEATURE_LEVEL`, with a
/// command that works there. Checking the level only after a failure saves an undo a request.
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

/// A member that checks permissions denies a method that it does not know.
fn may_lack_service(fault: &Fault) -> bool {
    matches!(
        fault.code,
        Code::FEATURE_LEVEL | Code::INTERNAL | Code::NOT_FOUND
    ) || matches!(fault.code.class(), Class::Denied)
}
