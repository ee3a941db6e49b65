//! The lease under which one agent of a group, the applier, writes to Kong.
//!
//! Each acknowledged heartbeat renews the lease. The leader gives the task to another node only
//! after the lease and a margin have passed, so that two nodes never write at once.

/// How long an agent may work on an entity task after its last acknowledged heartbeat was sent.
pub const LEASE_MS: u64 = 10_000;
/// Extra time after the lease before another node takes the task over.
pub(crate) const LEASE_MARGIN_MS: u64 = 2_000;
