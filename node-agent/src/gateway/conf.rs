//! Kong's configuration as files: the one that its operator writes, and what Kong renders from it.
//!
//! | Module | Job |
//! |---|---|
//! | [`kong_conf`], [`kong_yml`] | Edit the text of one format; pure |
//! | [`node_conf`] | Picks the format that a node's Kong reads |
//! | [`file`] | Reads the operator's file and replaces it atomically |
//! | [`kong_env`] | Reads `.kong_env`, which the next reload loads |
//! | [`effective`] | Compares what a `prepare` would render with what runs |
//! | [`nginx_conf`], [`rendered`] | Read nginx's files, and compare them likewise |

pub(crate) mod effective;
pub mod file;
pub mod kong_conf;
pub(crate) mod kong_env;
pub mod kong_yml;
pub(crate) mod nginx_conf;
pub mod node_conf;
pub(crate) mod rendered;
