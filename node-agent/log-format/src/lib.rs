//! Reads the lines of nginx's access log by their `log_format`.
//!
//! This code runs for each request. It has its own crate so that the profile `dist` can optimise it
//! for speed, and the rest of the agent for size.
//!
//! | Module | Job |
//! |---|---|
//! | `format` | Turns a `log_format` into patterns, and a line into a response |
//! | `grpc` | Translates the status of a gRPC call |
//! | `pattern` | Splits a line into the values of its variables |
//! | `separator` | Finds the literal text between two values |
//! | `variables` | Knows what nginx can write for each variable |
//! | `values` | Parses these values |
//!
//! May use: `kctl-protocol`.
#![deny(clippy::disallowed_methods)]

mod format;
mod grpc;
mod pattern;
mod separator;
mod values;
mod variables;

pub use format::{LogFormat, LoggedFields, Response};
pub use values::{Escape, TimeParser, split_request_line};
