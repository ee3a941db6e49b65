//! Reads what Kong writes: its access log, its error logs, and the messages of its commands.

pub(crate) mod access_log;
pub(crate) mod error_log;
pub(crate) mod kong_messages;
pub(crate) mod log_file;
pub(crate) mod uncaught;
