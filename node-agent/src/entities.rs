//! Kong's plugin entities: the configurations that attach a plugin to services, routes and
//! consumers.
//!
//! - [`applier`] deletes them for a removal and re-creates them for an undo; [`saved`] stores them
//!   in between.
//! - [`configs`] compares and writes the entities that kctl manages.
//! - [`references`] lists them for the preview of a removal.
//! - `writer` makes a single write for `applier` or `configs`.
//!
//! [`applier`] and [`configs`] write only while this node holds the leader's [`lease`]. All three
//! run beside the agent's main loop, and reach Kong only through the `Gateway` trait. The module
//! `session`, the stream to the leader, calls this one, never the other way round.

pub mod applier;
pub mod configs;
pub mod lease;
pub mod references;
pub mod saved;
mod writer;
