//! Reads what Kong writes: its access log, its error logs, and the messages of its commands.

pub mod access_log;
pub mod entry;
pub mod error_log;
pub mod kong_messages;
pub mod load_errors;
pub mod log_file;
pub mod posts;
pub mod rejections;
pub mod subject;
pub mod uncaught;

#[cfg(test)]
mod tests;
