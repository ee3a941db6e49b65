//! Authentication and roles (docs/security.md).

mod access;
