//! Reads and edits the configuration file of every Kong version, without changing another byte.
//! Pure.
//!
//! | Module | Job |
//! |---|---|
//! | [`dialect`] | What differs between Kong's versions, such as the format of the file |
//! | [`kong_conf`], [`kong_yml`] | Edit the text of one format |
//! | [`node_conf`] | Picks the format that a node's Kong reads |
//!
//! May use: `kctl-protocol`.
#![deny(clippy::disallowed_methods)]

pub mod dialect;
pub mod kong_conf;
pub mod kong_yml;
pub mod node_conf;
