//! Counts the proxy's responses by their status, from the lines of its access log.
//!
//! A *gateway error* is a 502, 503 or 504 for which the line names no upstream. Either Kong
//! answered for an upstream that failed, or a plugin sent it. Only the error log can tell which, so
//! gateway errors are returned separately.

use std::path::Path;

use kctl_shared::timeline::Counts;
use memchr::memmem::Finder;

use super::log_files::{lines, read_chunks};
use crate::gateway::admin_api::USER_AGENT;
use crate::gateway::logs::access_log::Formats;
use crate::gateway::logs::log_file::LogFile;
use crate::guarded;

const GATEWAY_ERRORS: [[u8; 3]; 3] = [*b"502", *b"503", *b"504"];

#[derive(Debug)]
pub(super) struct AccessLog {
    pub file: LogFile,
    pub reader: LineReader,
}

impl AccessLog {
    /// Adds the new lines to `counts`. Returns the number of gateway errors among them.
    pub fn count_new_lines(&mut self, counts: &mut Counts) -> u64 {
        let mut gateway_errors = 0;
        read_chunks(&mut self.file, |text| {
            for line in lines(text) {
                gateway_errors += self.reader.count_line(line, counts);
            }
        });
        gateway_errors
    }
}

#[derive(Debug)]
pub(super) struct LineReader {
    pub formats: Formats,
    /// Kong's APIs or its errors are logged to the same file, as is usual in containers.
    is_shared: bool,
    /// Finds the agent's own requests.
    own_user_agent: Finder<'static>,
}

impl LineReader {
    /// Looks up the log's format in nginx's configuration in `prefix`.
    pub fn new(prefix: &Path, format_name: Option<&str>, is_shared: bool) -> Self {
        let confs = ["nginx-kong.conf", "nginx.conf"]
            .map(|name| guarded::read_to_string(prefix.join(name)).unwrap_or_default());
        Self {
            formats: Formats::of(format_name, &confs),
            is_shared,
            own_user_agent: Finder::new(USER_AGENT.as_str()),
        }
    }

    /// Adds one line to `counts`. Returns 1 for a gateway error, and otherwise 0.
    pub fn count_line(&self, line: &[u8], counts: &mut Counts) -> u64 {
        if self.is_shared && self.own_user_agent.find(line).is_some() {
            return 0;
        }
        let Some(response) = self.formats.read(line) else {
            // If only the proxy writes to the file, even a line without a status is a request.
            if !self.is_shared {
                counts.requests += 1;
            }
            return 0;
        };

        let status_class = response.status[0];
        counts.requests += 1;
        counts.add_answers(status_class, 1);

        let was_proxied = response.was_proxied == Some(true);
        if was_proxied && status_class == b'5' {
            counts.upstream_errors += 1;
        }
        u64::from(!was_proxied && GATEWAY_ERRORS.contains(&response.status))
    }
}
