//! Secrets, signed plugins, and the rights of a node's users (docs/reference/security.md).

mod secrets;
mod signatures;
mod trust;
