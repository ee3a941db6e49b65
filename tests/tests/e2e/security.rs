//! Authentication, roles, signed plugins, and the rights of a node's users (docs/security.md).

mod access;
mod signatures;
mod trust;
