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

/// Whether a leader has answered lately.
pub fn has_leader(lease: &Lease) -> bool {
    lease.borrow().is_some_and(|until| Instant::now() < until)
}

/// Returns once no leader has renewed the lease in time.
pub(super) async fn wait_for_loss(lease: &Lease) {
    while has_leader(lease) {
        let until = *lease.borrow();
        tokio::time::sleep_until(until.unwrap_or_else(Instant::now)).await;
    }
}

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

/// Follows the lease during a series of writes. The first lapse ends the series, even if the lease
/// is renewed later: meanwhile, another node can have got the task.
pub(super) struct UnbrokenLease<'a> {
    lease: &'a Lease,
    /// The end of the lease as of the last check. If that time has passed, there may have been a
    /// gap.
    until: Option<Instant>,
}

impl<'a> UnbrokenLease<'a> {
    pub fn new(lease: &'a Lease) -> Self {
        let until = *lease.borrow();
        Self { lease, until }
    }

    /// As [`ensure_lease_lasts`], but also fails if the lease may have lapsed since the last call.
    pub fn ensure_unbroken(&mut self) -> Result<(), Failure> {
        if self.until.is_none_or(|until| until <= Instant::now()) {
            let message = "the connection to the control plane was lost for too long";
            return Err(Failure::new(Code::LEASE_LOST, message));
        }
        ensure_lease_lasts(self.lease)?;
        self.until = *self.lease.borrow();
        Ok(())
    }
}
