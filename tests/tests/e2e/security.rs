//! Signed plugins, and the rights of a node's users (docs/security.md).

mod signatures;
mod trust;
