//! Kong's configuration as files: the one that its operator writes, and what Kong renders from it.
//! [`kctl_conf_editor`] parses and edits the text.
//!
//! | Module | Job |
//! |---|---|
//! | [`file`] | Reads the operator's file and replaces it atomically |
//! | [`kong_env`] | Reads `.kong_env`, which the next reload loads |
//! | [`effective`] | Compares what a `prepare` would render with what runs |
//! | [`overrides`] | Checks that no variable overrides the settings that kctl edits |
//! | [`nginx_conf`], [`rendered`] | Read nginx's files, and compare them likewise |
//! | [`targets`] | Remembers where the links to them lead |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod effective;
pub mod file;
pub mod inheritance;
pub mod kong_env;
pub mod nginx_conf;
pub mod overrides;
pub mod rendered;
pub mod targets;
