//! The lease under which one agent of a group, the applier, writes to Kong.
//!
//! Each acknowledged heartbeat renews the lease. The leader chooses another applier only
//! after the lease and a margin have passed, so that two nodes never write at once.

/// How long an agent may write to Kong after its last acknowledged heartbeat was sent.
pub const LEASE_MS: u64 = 10_000;
/// Extra time after the lease before another node becomes the applier.
pub(crate) const LEASE_MARGIN_MS: u64 = 2_000;
