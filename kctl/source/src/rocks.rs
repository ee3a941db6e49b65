//! The client of rocks servers. The formats and the solver are in `kctl-rocks`; nodes never talk to
//! a server.
//!
//! - [`server`] reads the files of one server; [`cache`] keeps its manifests (lists of rocks), and
//!   [`index`] holds what a command has read of them.
//! - [`servers`] decides which server supplies a rock, and [`fallback`] when it may skip a failed
//!   one.
//! - [`catalog`] puts each rock on disk and checks it against the lock. For a bare rockspec,
//!   [`rockspec`] and [`git`] fetch the sources.

mod cache;
mod catalog;
mod fallback;
mod git;
mod index;
mod lock_file;
mod rockspec;
mod server;
mod servers;

pub use catalog::{
    PublishedRock, Rock, RockCatalog, WantedBy, describe, origin, parse_requirements,
};
pub use lock_file::RockLockFile;
pub use server::RocksServer;
pub use servers::{Offer, PUBLIC_SERVER, Servers};
