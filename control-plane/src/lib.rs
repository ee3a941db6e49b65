//! One member of the control plane.
//!
//! The decisions are in pure crates: [`kctl_state`] (`apply` and `node_spec`), [`kctl_rollout`]
//! (`plan`), [`kctl_admission`] (what a request leads to) and [`kctl_views`] (what users see).
//! [`kctl_raft`] and [`kctl_storage`] keep the data. This crate serves gRPC and HTTP on top of
//! them. Its tasks and the data between them:
//!
//! ```text
//! agents ──▶ api::agent ──▶ inventory ──watch──▶ orchestrator ──propose──▶ raft ──▶ state
//!                 ▲                                   │                       │
//!                 └──────────── node_spec ◀───────────┼────── watch(applied) ─┤
//! kctl ────▶ api::* ──propose──▶ raft                 ▼ report                │
//! browser ─▶ http ◀──watch(StatusView)── publisher ◀──┴───────────────────────┘
//! ```
//!
//! Watches carry state (the newest value wins), channels carry requests. [`server`] connects
//! everything, [`ports`] are its access to network and disks, [`entry`] is the command line.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-state`,
//! `kctl-rollout`, `kctl-views`, `kctl-admission`, `kctl-inventory`, `kctl-raft`, `kctl-storage`.

mod absences;
pub mod access;
mod api;
pub mod config;
mod data_dir;
pub mod entry;
mod format_migration;
pub mod http;
pub mod membership;
pub mod metrics;
mod milestones;
pub mod orchestrator;
pub mod ports;
pub mod server;
mod stall;
pub mod status_publisher;
pub mod webhook;

pub use entry::{DAEMON, main};
