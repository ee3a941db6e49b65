//! Locates the logs of the running Kong, and reads them with bounded memory and time.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::logs::log_file::{self, LogFile};
use crate::gateway::process::supervised::{self, Stream};

/// Bytes of a log that are in memory at once. An agent that starts reads this much history.
pub(super) const CHUNK_BYTES: u64 = 256 << 10;
/// One sample reads at most this many chunks of a log, and skips older text.
const MAX_CHUNKS: u64 = 32;

/// The files that Kong's settings name as logs.
pub(super) struct LogPaths {
    pub proxy_errors: Vec<PathBuf>,
    pub proxy_access: PathBuf,
    /// The access logs of the Admin API and the Status API.
    api_access: [PathBuf; 2],
}

impl LogPaths {
    pub fn new(prefix: &Path, prepared: &KongEnv, master: i32) -> Self {
        let path_of = |key, default| log_path(prefix, prepared.get(key).unwrap_or(default), master);
        let mut proxy_errors = vec![
            path_of("proxy_error_log", "logs/error.log"),
            path_of("proxy_stream_error_log", "logs/error.log"),
        ];
        proxy_errors.dedup();
        Self {
            proxy_errors,
            proxy_access: path_of("proxy_access_log", "logs/access.log"),
            api_access: [
                path_of("admin_access_log", "off"),
                path_of("status_access_log", "off"),
            ],
        }
    }

    /// Whether another log goes to the same file as the proxy's `access_log`.
    pub fn is_shared(&self, access_log: &LogFile) -> bool {
        if supervised::is_copy(access_log.path()) {
            return true;
        }
        self.api_access
            .iter()
            .chain(&self.proxy_errors)
            .filter_map(|path| log_file::file_id(path))
            .any(|other| access_log.ids().any(|id| id == other))
    }
}

/// The file of a setting like `logs/access.log combined`.
///
/// Opening `/dev/stdout` would give the agent its own stream. Kong's is read from the copy that
/// `kctl node-agent run` writes, or else through `/proc`.
fn log_path(prefix: &Path, setting: &str, master: i32) -> PathBuf {
    match setting.split_whitespace().next().unwrap_or_default() {
        "/dev/stdout" => Stream::Output
            .copy_path()
            .unwrap_or_else(|| format!("/proc/{master}/fd/1").into()),
        "/dev/stderr" | "stderr" => Stream::Error
            .copy_path()
            .unwrap_or_else(|| format!("/proc/{master}/fd/2").into()),
        name => log_file::locate(prefix, name).unwrap_or_default(),
    }
}

/// Whether the log is readable and nginx has it open: a custom template may log elsewhere.
pub(super) fn is_written(log: &LogFile, master: i32) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{master}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let open: BTreeSet<_> = descriptors
        .filter_map(|descriptor| log_file::file_id(&descriptor.path()))
        .collect();
    // Without the right to see the master's files, trust the settings.
    supervised::is_copy(log.path()) || log.ids().any(|id| open.is_empty() || open.contains(&id))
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

/// Passes the new text of a log to `consume`. Returns the number of bytes that were skipped.
pub(super) fn read_chunks(log: &mut LogFile, mut consume: impl FnMut(&[u8])) -> u64 {
    let skipped = log.skip(CHUNK_BYTES * MAX_CHUNKS);
    for _ in 0..MAX_CHUNKS {
        let text = log.read(CHUNK_BYTES);
        if text.is_empty() {
            break;
        }
        consume(&text);
    }
    skipped
}
