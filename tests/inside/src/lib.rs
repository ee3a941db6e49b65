//! Fixtures that run parts of a member or an agent inside the process of a test or benchmark.
//!
//! Every edit of the daemons compiles this crate and its tests again. So whatever needs only their
//! executable belongs in [`kctl_tests`].
//!
//! May use: `kctl-reconcile`, `kctl-control-plane`, `kctl-state`, `kctl-host`, `kctl-kong`,
//! `kctl-kong-adapter`, `kctl-kong-config`, `kctl-net`, `kctl-node-agent`, `kctl-package`,
//! `kctl-raft`, `kctl-stand-in`, `kctl-protocol`, `kctl-storage`, `kctl-tests`, `kctl-views`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

pub mod fleet;
pub mod history;
pub mod raft_members;
