//! The agent that runs beside one Kong node. It makes the node match its *spec*, the desired state
//! from the control plane, and checks what the running Kong has loaded.
//!
//! This crate is the loop. [`kctl_reconcile`] decides, and [`kctl_kong_adapter`] acts on Kong.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-net`, `kctl-conf-editor`,
//! `kctl-host`, `kctl-reconcile`, `kctl-kong`, `kctl-kong-adapter`.
//!
//! ```text
//! control plane ◀──stream── session ──specs──▶ agent ──▶ ledger (the state file)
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
//! | [`packages`] | Places and removes the plugin files |
//! | [`traffic`] | Measures what Kong's clients get, beside the loop |
//! | [`entities`] | Reads and writes Kong's plugin entities, beside the loop |
//! | [`boot_gate`], [`container`] | Prepare a node before Kong starts, without the loop |

pub mod agent;
pub mod artifact_source;
pub mod boot_gate;
pub mod certificates;
pub mod config;
pub mod container;
pub mod entities;
pub mod entry;
pub mod goodbye;
pub mod hooks;
pub mod leader;
pub mod ledger;
pub mod members;
pub mod packages;
pub mod relocation;
pub mod session;
pub mod traffic;

use kctl_net::daemon::Daemon;

pub use entry::main;

/// Name and command line of the daemon.
pub const DAEMON: Daemon = Daemon {
    name: "kctl-node-agent",
    about: "The agent beside one Kong",
    config_env: "KCTL_AGENT_CONFIG",
    log: "info,h2=warn,tower=warn,hyper=warn",
    // Zero selects a single-threaded runtime.
    threads: 0,
};
