//! The real members and agents in a simulated network. One seed gives one run, on one thread.
//!
//! May use: `kctl-reconcile`, `kctl-control-plane`, `kctl-kong-config`, `kctl-kong-model`,
//! `kctl-net`, `kctl-node-agent`, `kctl-package`, `kctl-raft`, `kctl-protocol`.
//!
//! [`run`] starts three members and three agents on turmoil's hosts. While [`people`] install and
//! remove plugins, [`chaos`] cuts links, delays messages, crashes hosts and stops Kongs. The
//! [`world`] records what each Kong runs and what the people asked for, and [`invariants`] checks
//! it after each step.
//!
//! The product's ports connect it to simulated parts: [`network`], [`disks`], [`kong`], the clock
//! (`kctl_protocol::runtime`) and randomness ([`entropy`]). The agents' files and the artifacts are
//! real files.

pub mod chaos;
pub mod disks;
pub mod entropy;
pub mod invariants;
pub mod kong;
pub mod link;
pub mod network;
pub mod node;
pub mod people;
pub mod run;
pub mod world;
