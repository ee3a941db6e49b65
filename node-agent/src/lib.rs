//! The agent beside one Kong node: makes the node equal to its spec and proves it.
//!
//! ```text
//! control plane ◀──stream── session ──specs──▶ agent ──▶ ledger (fences, proof, attempts)
//!                              ▲                │  └───▶ reconcile (pure) ──▶ one Action ──▶ packages, gateway
//!                              └──── status ◀───┤
//!                 lease ──▶ entities ──report──▶┘
//! ```
//!
//! Watches carry state (the newest wins), the channel carries specs. [`reconcile`], [`attempts`] and [`action`] are
//! pure; [`gateway`] is the port to Kong, [`packages`] the one to plugin files. [`entities`] reads and writes Kong's
//! plugin entities beside the loop. [`boot_gate`] prepares a node before Kong starts, without the loop.
//! [`servers`] runs the plugins in Go. [`rights`] and [`guarded`] keep root from acting for other users.
//! [`entry`] wires everything together.

pub mod action;
pub mod agent;
pub mod attempts;
pub mod boot_gate;
pub mod certificates;
pub mod config;
pub mod container;
pub mod directory_lock;
pub mod durable;
pub mod entities;
pub mod entry;
pub mod gateway;
pub mod goodbye;
pub mod guarded;
pub mod hooks;
pub mod leader;
pub mod ledger;
pub mod members;
pub mod next_start;
pub mod packages;
mod process_group;
pub mod reconcile;
pub mod relocation;
mod repairs;
pub mod rights;
pub mod servers;
pub mod session;
pub mod status;
pub mod takeovers;
#[cfg(test)]
mod test_spec;
pub mod traffic;

use kctl_net::daemon::Daemon;

pub use entry::main;

/// Name and command line of the daemon.
pub const DAEMON: Daemon = Daemon {
    name: "kctl-node-agent",
    about: "The agent beside one Kong",
    config_env: "KCTL_AGENT_CONFIG",
    log: "info,h2=warn,tower=warn,hyper=warn",
    threads: 0,
};
