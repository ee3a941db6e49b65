//! The agent that runs beside one Kong node. It makes the node match its *spec*, the desired state
//! from the control plane, and *proves* the result by checking what the running Kong has loaded.
//!
//! ```text
//! control plane ◀──stream── session ──specs──▶ agent ──▶ ledger (fences, proof, attempts)
//!                              ▲                │  └───▶ reconcile (pure) ──▶ one Action ──▶ packages, gateway
//!                              └──── status ◀───┤
//!                 lease ──▶ entities ──report──▶┘
//! ```
//!
//! | Module | Job |
//! |---|---|
//! | [`entry`] | Connects the parts. A queue carries specs; watch channels carry the newest state |
//! | [`session`] | The stream to the control plane's leader |
//! | [`agent`] | The main loop, with its state file in [`ledger`] |
//! | [`reconcile`], [`attempts`], [`action`] | Decide what the loop does next, without I/O |
//! | [`gateway`], [`packages`] | The ports to Kong and to the plugin files |
//! | [`entities`] | Reads and writes Kong's plugin entities, beside the loop |
//! | [`boot_gate`], [`container`] | Prepare a node before Kong starts, without the loop |
//! | [`servers`] | Runs the plugins in Go |
//! | [`rights`], [`guarded`] | Keep root from acting for other users |

pub mod action;
pub mod agent;
pub mod artifact_source;
pub mod attempts;
mod blocking;
pub mod boot_gate;
pub mod certificates;
pub mod config;
pub mod config_task;
pub mod container;
pub mod directory_lock;
pub mod durable;
pub mod entities;
pub mod entity_task;
pub mod entry;
pub mod gateway;
pub mod goodbye;
pub mod guarded;
pub mod hooks;
pub mod leader;
pub mod ledger;
pub mod ledger_state;
pub mod members;
pub mod next_start;
pub mod packages;
mod process_group;
pub mod reconcile;
mod regular_file;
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
pub mod wanted;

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
