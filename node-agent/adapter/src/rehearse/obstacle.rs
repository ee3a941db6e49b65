//! Says why a rehearsal cannot run on this node.

use kctl_kong::logs::kong_messages::is_about_licence;
use kctl_kong::scratch::memory;
use kctl_kong::scratch::rehearsal::{Side, StartError};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_rehearsal::plan::{Plan, Subject};

use crate::node::KongNode;

/// Why a rehearsal did not run. Users see each message after the words "not rehearsed, because".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("that needs Kong 3.0 or later")]
    OldKong,
    #[error("the memory limit leaves no room for a scratch Kong")]
    Memory,
    #[error(
        "a scratch Kong lacks the licence of Kong Enterprise ({})",
        Code::SCRATCH_UNLICENSED
    )]
    Unlicensed,
    #[error("{}", .0.message)]
    Node(#[from] Failure),
    /// The Kong cannot be cut off from the network, or its plugins need something that it then
    /// lacks.
    #[error("{0}")]
    Seal(StartError),
    #[error("{1} does not start in a sealed Kong without a database: {2}")]
    Start(Side, &'static str, String),
}

pub(super) fn check_can_rehearse(node: &KongNode) -> Result<(), Obstacle> {
    if !node.dialect().is_3_or_later() {
        return Err(Obstacle::OldKong);
    }
    if memory::available() <= node.limits.scratch_memory {
        return Err(Obstacle::Memory);
    }
    Ok(())
}

/// Says why a scratch Kong did not start.
pub(super) fn explain_failed_start(side: Side, error: StartError, plan: &Plan) -> Obstacle {
    let StartError::Failed(failure) = error else {
        return Obstacle::Seal(error);
    };
    if is_about_licence(&failure.message) {
        return Obstacle::Unlicensed;
    }
    let subject = match (&plan.subject, side) {
        (Subject::Releases | Subject::ReleasesAndValues(_), Side::Former) => "the former release",
        (Subject::Releases | Subject::ReleasesAndValues(_), Side::New) => "the new release",
        (Subject::Configurations(_), Side::Former) => "the present gateway",
        (Subject::Configurations(_), Side::New) => "the changed gateway",
    };
    Obstacle::Start(side, subject, failure.message)
}
