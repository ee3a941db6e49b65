//! The real members and agents in a simulated network. One seed gives one run, on one thread.
//!
//! ```text
//! run ── chaos (cuts, delays, crashes, stops) ──▶ turmoil: m1 m2 m3 (server::run)   n1 n2 n3 (entry::run)   people
//!   └─── laws ◀── world (Kongs, entities, what people asked for) ◀── kong (the gateway port) ─┘               │
//!                    └────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The product's ports connect it to simulated parts: [`network`], [`disks`], [`kong`], the clock
//! (`kctl_shared::runtime`) and randomness ([`entropy`]). The agents' files and the artifacts are real files.

pub mod chaos;
pub mod disks;
pub mod entropy;
pub mod kong;
pub mod laws;
pub mod network;
pub mod node;
pub mod people;
pub mod run;
pub mod world;
