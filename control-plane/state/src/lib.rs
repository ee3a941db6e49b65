//! The state machine of the control plane, without a clock, a disk or a network.
//!
//! - [`state`]: the replicated state and the one function that changes it
//! - [`desired`]: the spec of each node, derived from the state
//! - [`record`]: the encoding of data that members store and send
//!
//! `kctl-rollout` decides what the leader proposes next. Clocks, disks and connections are in
//! `kctl-control-plane`.
//!
//! May use: `kctl-protocol`.
#![deny(clippy::disallowed_methods)]

pub mod desired;
pub mod record;
pub mod state;
