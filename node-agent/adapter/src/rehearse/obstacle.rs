//! Says why a rehearsal cannot run on this node.

use kctl_kong::logs::kong_messages::is_about_licence;
use kctl_kong::scratch::memory;
use kctl_kong::scratch::rehearsal::{ScratchSide, StartError};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_rehearsal::plan::{RehearsalPlan, RehearsalSubject};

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
    Isolation(StartError),
    /// The side that failed, its name for the user, and Kong's error. "Sealed" means cut off from
    /// the network.
    #[error("{1} does not start in a sealed Kong without a database: {2}")]
    Start(ScratchSide, &'static str, String),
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
pub(super) fn explain_failed_start(
    side: ScratchSide,
    error: StartError,
    plan: &RehearsalPlan,
) -> Obstacle {
    let StartError::Failed(failure) = error else {
        return Obstacle::Isolation(error);
    };
    if is_about_licence(&failure.message) {
        return Obstacle::Unlicensed;
    }
    let compares_releases = matches!(
        plan.subject,
        RehearsalSubject::Releases | RehearsalSubject::ReleasesAndValues(_)
    );
    let subject = match side {
        ScratchSide::Former if compares_releases => "the former release",
        ScratchSide::New if compares_releases => "the new release",
        ScratchSide::Former => "the present gateway",
        ScratchSide::New => "the changed gateway",
    };
    Obstacle::Start(side, subject, failure.message)
}
