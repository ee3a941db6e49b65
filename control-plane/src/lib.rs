//! One member of the control plane.
//!
//! The pure core is a separate crate: [`state`] (the replicated state and `apply`), [`desired`]
//! (`node_spec`), [`rollout`] (`plan`), [`views`] (what users see). This crate is the shell around
//! it. Its tasks and the data between them:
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

pub mod access;
pub mod api;
pub mod config;
mod data_dir;
pub mod entry;
pub mod http;
pub mod membership;
pub mod metrics;
mod milestones;
pub mod orchestrator;
pub mod plugin_config;
pub mod ports;
pub mod server;
mod stall;
pub mod status_publisher;
pub mod webhook;

pub use entry::{DAEMON, main};
