//! The client of rocks servers. The formats and the solver are in `kctl-rocks`; nodes never talk to a server.
//!
//! ```text
//! server ── manifests, cached ──▶ index ──▶ servers ── which file, from where ──▶ catalog ── checks the lock ──▶ a rock on disk
//!                                              └── fallback: when to go on           └── rockspec: its `source.url`
//! ```

mod cache;
mod catalog;
mod fallback;
mod git;
mod index;
mod rockspec;
mod server;
mod servers;

pub use catalog::{
    Catalog, LockFile, Published, Rock, describe, is_rockspec, origin, requirements,
};
pub use server::Server;
pub use servers::{Config, Offer, PUBLIC, Servers};
