//! Authentication and roles (docs/reference/security.md).

mod access;
