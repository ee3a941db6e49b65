//! Says why a rehearsal cannot run on this node.

use kctl_kong::logs::kong_messages::is_about_licence;
use kctl_kong::scratch::memory;
use kctl_kong::scratch::rehearsal::{Side, StartError};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_rehearsal::plan::{Plan, Subject};

use crate::Kong;

/// Why a rehearsal did not run. Users see each message after the words "not rehearsed, because".
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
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
    /// The Kong cannot be sealed, or its plugins need something that the seal denies.
    #[error("{0}")]
    Seal(StartError),
    #[error("the former release does not start in a sealed Kong without a database: {0}")]
    FormerRelease(String),
    #[error("the new release does not start in a sealed Kong without a database: {0}")]
    NewRelease(String),
    #[error("the present gateway does not start in a sealed Kong without a database: {0}")]
    FormerGateway(String),
    #[error("the changed gateway does not start in a sealed Kong without a database: {0}")]
    NewGateway(String),
}

impl Kong {
    pub(super) fn check_can_rehearse(&self) -> Result<(), Obstacle> {
        if !self.node.dialect().is_3_or_later() {
            return Err(Obstacle::OldKong);
        }
        if memory::available() <= self.node.limits.scratch_memory {
            return Err(Obstacle::Memory);
        }
        Ok(())
    }
}

/// Says why a scratch Kong did not start.
pub(super) fn explain_failed_start(side: Side, error: StartError, plan: &Plan) -> Obstacle {
    let StartError::Failed(failure) = error else {
        return Obstacle::Seal(error);
    };
    if is_about_licence(&failure.message) {
        return Obstacle::Unlicensed;
    }
    let message = failure.message;
    match (&plan.subject, side) {
        (Subject::Releases | Subject::ReleasesAndValues(_), Side::Former) => {
            Obstacle::FormerRelease(message)
        }
        (Subject::Releases | Subject::ReleasesAndValues(_), Side::New) => {
            Obstacle::NewRelease(message)
        }
        (Subject::Configurations(_), Side::Former) => Obstacle::FormerGateway(message),
        (Subject::Configurations(_), Side::New) => Obstacle::NewGateway(message),
    }
}
