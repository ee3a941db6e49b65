//! Until when a round may write.

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::entities::lease::{Lease, ensure_lease_lasts};

/// The time in which a node may write, which begins when the leader confirms its task. It ends with
/// the first gap in the lease, even if the lease is renewed later: during the gap, another node can
/// have got the task.
pub struct WriteWindow<'a> {
    lease: &'a Lease,
    until: Mutex<Option<Instant>>,
}

impl<'a> WriteWindow<'a> {
    /// Call it before the leader is asked to confirm the task.
    pub fn new(lease: &'a Lease) -> Self {
        Self {
            lease,
            until: Mutex::new(*lease.borrow()),
        }
    }

    /// Extends the window to the present end of the lease. Fails if the window has closed.
    pub fn extend(&self) -> Result<(), Failure> {
        let mut until = self.until.lock();
        if until.is_none_or(|until| until <= Instant::now()) {
            return Err(Failure::new(
                Code::LEASE_LOST,
                "the connection to the control plane was lost for too long",
            ));
        }
        ensure_lease_lasts(self.lease)?;
        *until = *self.lease.borrow();
        Ok(())
    }
}
