//! Signed plugins, and the rights of a node's users (docs/reference/security.md).

mod signatures;
mod trust;
