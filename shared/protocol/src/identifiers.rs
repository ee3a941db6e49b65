//! What identifies a plugin, a release, an operation or a machine.
//!
//! A type belongs here if it names one of these, or proves that it is authentic.
//!
//! - [`name`]: validated names of plugins, nodes and groups.
//! - [`digest`], [`version`], [`signature`]: the content, the order and the author of releases.
//! - [`operation_id`]: the id of an operation.
//! - [`certificate`], [`nonce`]: which member or agent a peer is.

pub mod certificate;
pub mod digest;
pub mod name;
pub mod nonce;
pub mod operation_id;
pub mod signature;
pub mod version;
