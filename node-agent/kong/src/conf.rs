//! Kong's configuration as files: the one that its operator writes, and what Kong renders from it.
//! [`kctl_conf_editor`] parses and edits the text.
//!
//! | Module | Job |
//! |---|---|
//! | [`file`] | Reads the operator's file and replaces it atomically |
//! | [`kong_env`] | Reads `.kong_env`, which the next reload loads |
//! | [`effective`] | Compares the settings that `kong prepare` would render with those that run |
//! | [`overrides`] | Checks that no variable overrides the settings that kctl edits |
//! | [`inheritance`] | Chooses the settings that a temporary Kong gets from the running one |
//! | [`nginx_conf`] | Parses nginx's configuration files |
//! | [`rendered`] | Compares the nginx files that kctl would render with those that run |
//! | [`targets`] | Notices if a symbolic link to kong.conf or the declarative file is redirected |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod effective;
pub mod file;
pub mod inheritance;
pub mod kong_env;
pub mod nginx_conf;
pub mod overrides;
pub mod rendered;
pub mod targets;
