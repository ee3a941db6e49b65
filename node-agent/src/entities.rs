//! Kong's plugin entities: the configurations that attach a plugin to services, routes and
//! consumers.
//!
//! - [`applier`] deletes them for a removal and re-creates them for an undo; [`saved`] stores them
//!   in between.
//! - [`configs`] compares and writes the entities that kctl manages.
//! - [`references`] lists them for the preview of a removal.
//!
//! The first two write under the [`lease`]. All work beside the agent's loop, and reach Kong
//! through the gateway only. The session calls into this module, never the other way round.

pub mod applier;
pub mod configs;
pub mod lease;
pub mod references;
pub mod saved;
