//! Locates the logs of the running Kong, and reads them with bounded memory and time.

use std::path::{Path, PathBuf};

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::access_log::ChosenLog;
use kctl_kong::logs::log_file::{self, LogFile};
use kctl_kong::process::supervised;

/// Bytes of a log that are in memory at once. An agent that starts reads this much history.
pub(super) const CHUNK_BYTES: u64 = 256 << 10;
/// One sample reads at most this many chunks of a log, and skips older text.
const MAX_CHUNKS: u64 = 32;

/// What else goes to the file of the proxy's access log, as is usual in containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    Exclusive,
    /// Errors, or requests in another format.
    OtherText,
    /// Requests to Kong's APIs that look like those to its proxy.
    SameFormat,
}

impl Sharing {
    /// Compares `file`, which holds `log`, with Kong's other logs: those of its APIs, further
    /// access logs of the proxy, and the error logs. `locate` finds the file of a log's name.
    pub fn of(
        file: &LogFile,
        log: &ChosenLog,
        error_logs: &[LogFile],
        locate: impl Fn(&str) -> PathBuf,
    ) -> Self {
        // An id is a device and an inode. After a rotation, `file` follows more than one.
        let is_same_file = |path: &Path| {
            log_file::file_id(path).is_some_and(|other| file.ids().any(|id| id == other))
        };
        let api_formats_in_file: Vec<_> = log
            .foreign_logs
            .iter()
            .filter(|(name, _)| is_same_file(&locate(name)))
            .map(|(_, format)| format)
            .collect();
        if api_formats_in_file.contains(&&log.format_name) {
            return Self::SameFormat;
        }
        // In a container, the file may be kctl's copy of one of Kong's output streams.
        if !api_formats_in_file.is_empty() || supervised::is_copy(file.path()) {
            return Self::OtherText;
        }
        let has_sibling = log.siblings.iter().any(|name| is_same_file(&locate(name)));
        if has_sibling || error_logs.iter().any(|other| is_same_file(other.path())) {
            Self::OtherText
        } else {
            Self::Exclusive
        }
    }
}

/// The names of the error logs of the HTTP proxy and the stream proxy.
pub(crate) fn name_error_logs(prepared: &KongEnv) -> [&str; 2] {
    ["proxy_error_log", "proxy_stream_error_log"].map(|key| {
        let setting = prepared.get(key).unwrap_or("logs/error.log");
        // A log level may follow the name.
        setting.split_whitespace().next().unwrap_or_default()
    })
}

/// The complete lines of `text`. This is faster than `split`, which looks at one byte at a time.
pub(super) fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut begin = 0;
    memchr::memchr_iter(b'\n', text).map(move |end| {
        let line = &text[begin..end];
        begin = end + 1;
        line
    })
}

/// Passes the new text of a log through `chunk` to `consume`. Returns the number of skipped bytes.
pub(super) fn read_chunks(
    log: &mut LogFile,
    chunk: &mut Vec<u8>,
    mut consume: impl FnMut(&[u8]),
) -> u64 {
    let newest_bytes_to_keep = CHUNK_BYTES * MAX_CHUNKS;
    let skipped = log.skip(newest_bytes_to_keep);
    for _ in 0..MAX_CHUNKS {
        chunk.clear();
        log.read_into(CHUNK_BYTES, chunk);
        if chunk.is_empty() {
            break;
        }
        consume(chunk);
    }
    skipped
}
