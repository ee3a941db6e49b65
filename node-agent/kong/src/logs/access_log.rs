//! Finds the access log of Kong's proxy and its format. [`kctl_log_format`] reads its lines.
//!
//! | Module | Job |
//! |---|---|
//! | `directives` | Finds the `access_log` directives that apply to the proxy |
//! | `choice` | Chooses the most useful of them, or says why none can be read |
//! | `definition` | Finds a `log_format` by its name |
//! | `stream` | Chooses the log of the stream proxy |
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod choice;
pub(super) mod definition;
mod directives;
mod stream;

use kctl_log_format::{LogFormat, Response};

use super::entry::{self, ErrorLogEntry};

pub use choice::{Buffering, ChosenLog, NoLog, choose, choose_readable};
pub use directives::API_SERVERS;
pub use stream::choose_stream_log;

/// As [`LogFormat::read`], but leaves out the entries of the error log, which may be the same file.
pub fn read_response<'a>(
    format: &LogFormat,
    line: &'a [u8],
    buffer: &'a mut Vec<u8>,
) -> Option<Response<'a>> {
    if entry::begins_with_time(line) && ErrorLogEntry::parse(&entry::decode(line)).is_some() {
        return None;
    }
    format.read(line, buffer)
}

#[cfg(test)]
mod tests;
