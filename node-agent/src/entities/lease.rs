//! The lease under which one node of a group writes entities.
//!
//! The session renews it while the leader answers. Once it has ended, the leader may give the task
//! to another node, so this one must have stopped writing by then.

use std::time::Duration;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use tokio::sync::watch;
use tokio::time::Instant;

/// A worker starts no request this close to the end of the lease, so that no request outlives it.
const MARGIN: Duration = Duration::from_secs(3);

/// When the lease ends; `None` without a lease.
pub type Lease = watch::Receiver<Option<Instant>>;

/// Checks that the lease lasts long enough for one more request.
///
/// # Errors
/// `LEASE_LOST`.
pub(super) fn ensure_lease_lasts(lease: &Lease) -> Result<(), Failure> {
    match *lease.borrow() {
        Some(until) if Instant::now() + MARGIN < until => Ok(()),
        _ => Err(Failure::new(
            Code::LEASE_LOST,
            "no contact with the control plane for too long, so the work on plugin \
             configurations is paused",
        )),
    }
}
