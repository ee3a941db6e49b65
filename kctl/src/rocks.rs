//! The client of rocks servers. The formats and the solver are in `kctl-rocks`; nodes never talk to a server.
//!
//! ```text
//! server ── manifest, cached ──▶ servers ── which file, from where ──▶ catalog ── checks the lock ──▶ a rock on disk
//!                                                                         └── sources: a rockspec's `source.url`
//! ```

mod cache;
mod catalog;
mod git;
mod reference;
mod server;
mod servers;
mod sources;

pub use catalog::{Catalog, LockFile, Published, Rock, describe, is_rockspec, requirements};
pub use reference::Reference;
pub use server::Server;
pub use servers::{Offer, PUBLIC, Servers};
