//! Finds the access log of Kong's proxy, and reads its lines in the format that the node's owner
//! has chosen.
//!
//! | Module | Job |
//! |---|---|
//! | `directives` | Finds the `access_log` directives that apply to the proxy |
//! | `choice` | Chooses the most useful of them, or says why none can be read |
//! | `format` | Turns a `log_format` into patterns, and a line into a response |
//! | `pattern` | Splits a line into the values of its variables |
//! | `variables` | Knows what nginx can write for each variable |
//! | `values` | Parses these values |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod choice;
mod directives;
mod format;
mod pattern;
mod values;
mod variables;

pub use choice::{Buffering, ChosenLog, NoLog, choose, choose_readable};
pub(crate) use directives::API_SERVERS;
pub use format::{Fields, Format, Response};
pub(crate) use values::{Period, TimeParser, split_request_line};

#[cfg(test)]
mod tests;
