//! Reads Kong's error log from a given position, to find the errors of a reload or of a new worker.
//!
//! [`ErrorLog`] follows the files. The free functions each recognize one kind of entry, such as a
//! crash or a failed upstream. They match the beginning of a message, which clients cannot choose.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_kong_config::secret::KongText;
use kctl_reconcile::gateway::Crash;

use super::entry::{self, ErrorLogEntry, LogLevel};
use super::kong_messages;
use super::log_file::LogFile;
pub use super::log_file::LogMark;
use crate::phrases;
use crate::process;

/// Bytes that are read at once. A reload that writes more has logged its errors in the first part.
const MAX_READ: u64 = 8 << 20;
/// The greatest age of the entries that [`recent_entries`] returns.
const RECENT: Duration = Duration::from_mins(1);
/// The longest description of a crash that is passed on.
const MAX_CRASH_CHARS: usize = 60;
/// How nginx begins a message about a connection that failed.
const CONNECTION_FAILURES: [&str; 10] = [
    "connect() ",
    "upstream ",
    "no live upstreams",
    "recv() ",
    "readv() ",
    "send() ",
    "writev() ",
    "sendfile() ",
    "SSL_",
    "peer closed ",
];

/// An error in the log, with Kong's own message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoggedError {
    /// The master discarded the new configuration.
    InitFailed(KongText),
    /// nginx rejected its configuration.
    Emergency(KongText),
    /// A worker failed to initialize.
    WorkerInit(KongText),
    /// A worker that failed to initialize answers requests.
    Unsafe(KongText),
    /// A Lua error outside the proxy. This is the cause when the Admin API answers 500.
    Runtime(KongText),
}

/// Follows one or more log files.
#[derive(Debug)]
pub struct ErrorLog {
    files: Vec<LogFile>,
    ignored_pids: BTreeSet<i32>,
}

impl ErrorLog {
    /// Starts at the current end of each file. Files that are not regular, such as pipes, cannot be
    /// read back.
    pub fn from_now(paths: &[PathBuf]) -> Self {
        let files = Vec::from_iter(paths.iter().map(|path| LogFile::near_end(path, 0)));
        Self {
            files,
            ignored_pids: BTreeSet::new(),
        }
    }

    /// Starts at the beginning of the file.
    pub fn from_start(path: &Path) -> Self {
        // No file has this inode, so the log counts as rotated and is read from its beginning.
        Self::from_marks(&[LogMark {
            path: path.to_owned(),
            device: 0,
            inode: 0,
            offset: 0,
        }])
    }

    /// Starts at remembered positions.
    pub fn from_marks(marks: &[LogMark]) -> Self {
        Self {
            files: marks.iter().map(LogFile::at).collect(),
            ignored_pids: BTreeSet::new(),
        }
    }

    /// Skips the entries of these processes.
    #[must_use]
    pub fn ignoring(self, pids: BTreeSet<i32>) -> Self {
        Self {
            ignored_pids: pids,
            ..self
        }
    }

    /// The present positions, for a later [`Self::from_marks`].
    pub fn marks(&self) -> Vec<LogMark> {
        self.files.iter().map(LogFile::mark).collect()
    }

    /// The errors that any process has logged since the last call. Use it only for a Kong without
    /// clients, because they could forge entries.
    pub fn poll(&mut self) -> Vec<LoggedError> {
        self.poll_where(|_any_pid| true)
    }

    /// The errors that `master` and its children have logged since the last call.
    pub fn poll_of(&mut self, master: i32) -> Vec<LoggedError> {
        self.poll_where(|pid| pid == master || process::is_child(pid, master))
    }

    /// The first crash of a worker since the last call. Like [`Self::poll`], it trusts every entry.
    pub fn poll_crash(&mut self) -> Option<Crash> {
        let bytes = self.read_new_bytes();
        let text = entry::decode(&bytes);
        entry::entries(&text)
            .iter()
            .find_map(|entry| parse_crash(entry, entry.pid))
    }

    fn read_new_bytes(&mut self) -> Vec<u8> {
        let files = self.files.iter_mut();
        files.flat_map(|file| file.read(MAX_READ)).collect()
    }

    fn poll_where(&mut self, is_writer: impl Fn(i32) -> bool) -> Vec<LoggedError> {
        let bytes = self.read_new_bytes();
        let mut errors = Vec::new();
        for entry in entry::entries(&entry::decode(&bytes)) {
            if let Some(error) = classify_error(&entry)
                && !self.ignored_pids.contains(&entry.pid)
                && is_writer(entry.pid)
            {
                errors.push(error);
            }
        }
        errors
    }
}

/// The crash that `master` reports in an entry such as `worker process 77 exited on signal 11`.
pub fn parse_crash(entry: &ErrorLogEntry<'_>, master: i32) -> Option<Crash> {
    let (pid, how) = entry
        .process_message()?
        .strip_prefix("worker process ")?
        .split_once(" exited ")?;
    let is_clean_exit = how == "with code 0";
    if entry.pid != master || is_clean_exit {
        return None;
    }
    Some(Crash {
        pid: pid.parse().ok()?,
        cause: how.chars().take(MAX_CRASH_CHARS).collect(),
    })
}

/// Whether nginx announces new workers, as it does after a start or a successful reload.
pub fn starts_workers(entry: &ErrorLogEntry<'_>) -> bool {
    entry.process_message() == Some(phrases::WORKERS_START)
}

/// The statuses with which Kong answers for an upstream that failed.
pub const GATEWAY_ERRORS: [u16; 3] = [502, 503, 504];

/// Whether nginx or Kong's balancer says in the entry that an upstream failed, as in
/// `connect() failed (111: Connection refused) while connecting to upstream`.
pub fn blames_upstream(entry: &ErrorLogEntry<'_>) -> bool {
    if entry.level != LogLevel::Error || !entry.is_about_request() {
        return false;
    }
    // Of the messages from Lua, only Kong's own about a failed DNS lookup counts.
    if let Some(lua) = entry.parse_ngx_log() {
        return matches!(lua.file, "init.lua" | "balancer.lua")
            && lua.text.starts_with(phrases::DNS_FAILED);
    }
    let text = entry::first_line(entry.message);
    CONNECTION_FAILURES
        .iter()
        .any(|failure| text.starts_with(failure))
        && text.ends_with(" upstream")
}

/// Why Kong could not rebuild its plugins iterator, if the entry says so:
///
/// ```text
/// could not rebuild plugins iterator: REASON (stale plugins …)
/// ```
pub fn parse_iterator_failure(entry: &ErrorLogEntry<'_>) -> Option<KongText> {
    let lua = entry.parse_ngx_log()?;
    // During a request, a plugin could log the same words from its own `handler.lua`. Only the
    // name of the function then shows that the entry is Kong's.
    if entry.is_about_request() && lua.function != "get_updated_plugins_iterator" {
        return None;
    }
    let (_, why) = lua
        .text
        .strip_prefix(phrases::STALE_ITERATOR)?
        .split_once(": ")?;
    Some(kong_messages::extract_message(
        why.split(" (stale plugins").next()?,
    ))
}

/// The whole lines in the last `bytes` of a log, and the time since it was last written.
pub fn tail(path: &Path, bytes: u64) -> (String, Duration) {
    let text = LogFile::near_end(path, bytes).read(bytes);
    let idle = path
        .metadata()
        .ok()
        .and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
    (entry::decode(&text).into_owned(), idle.unwrap_or_default())
}

/// The entries of the last minute, in a log that was last written `idle` ago. Ages count back from
/// the last entry, because Kong's time zone may differ from that of this process.
pub fn recent_entries(text: &str, idle: Duration) -> impl Iterator<Item = ErrorLogEntry<'_>> {
    let entries = entry::entries(text);
    let last = entries.last().and_then(ErrorLogEntry::time);
    entries.into_iter().filter(move |entry| {
        let (Some(last), Some(written)) = (last, entry.time()) else {
            return false;
        };
        let age = idle + last.duration_since(written).unsigned_abs();
        age <= RECENT
    })
}

/// The text of an entry that Kong's own `init.lua` logged.
fn kong_init_message<'a>(entry: &ErrorLogEntry<'a>) -> Option<&'a str> {
    let message = entry.parse_ngx_log()?;
    (message.file == "init.lua").then_some(message.text)
}

/// Classifies an entry that shows a failed start or reload; `None` for any other.
pub fn classify_error(entry: &ErrorLogEntry<'_>) -> Option<LoggedError> {
    match entry.level {
        LogLevel::Error => classify_lua_error(entry),
        LogLevel::Crit => parse_caught_init_worker_error(entry).map(LoggedError::WorkerInit),
        LogLevel::Alert => parse_unsafe_request(entry).map(LoggedError::Unsafe),
        LogLevel::Emerg => entry
            .process_message()
            .map(kong_messages::extract_message)
            .map(LoggedError::Emergency),
        _ => None,
    }
}

/// Classifies an uncaught Lua error by the phase that OpenResty names at its beginning.
fn classify_lua_error(entry: &ErrorLogEntry<'_>) -> Option<LoggedError> {
    let text = entry.message;
    let message = || kong_messages::extract_message(text);
    if text.starts_with(phrases::INIT_ERROR) {
        Some(LoggedError::InitFailed(message()))
    } else if text.starts_with(phrases::INIT_WORKER_ERROR) {
        Some(LoggedError::WorkerInit(message()))
    } else if text.starts_with(phrases::RUNTIME_ERROR) && !is_from_proxy(entry) {
        Some(LoggedError::Runtime(message()))
    } else {
        None
    }
}

fn is_from_proxy(entry: &ErrorLogEntry<'_>) -> bool {
    // `kong` is the name of the proxy's `server` block in nginx.
    entry.context.contains(", server: kong,")
}

/// The reason in Kong's `worker initialization error: REASON; this node must be restarted`.
fn parse_caught_init_worker_error(entry: &ErrorLogEntry<'_>) -> Option<KongText> {
    let text = kong_init_message(entry)?;
    text.starts_with(phrases::CAUGHT_INIT_WORKER_ERROR)
        .then(|| kong_messages::extract_message(entry.message))
}

/// The reason in Kong's `unsafe request processing …; this node must be restarted (REASON)`.
fn parse_unsafe_request(entry: &ErrorLogEntry<'_>) -> Option<KongText> {
    let rest = kong_init_message(entry)?.strip_prefix(phrases::REQUEST_AFTER_FAILED_INIT)?;
    let reason = rest.trim_prefix("; this node must be restarted (");
    let reason = reason.trim_suffix(')');
    Some(kong_messages::extract_message(reason))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::io::Write;

    use super::*;

    const NOISE: &str = "2026/11/21 00:42:05 [notice] 9037#0: signal 1 (SIGHUP) received from \
        9236, reconfiguring\n";
    const INIT_FAILURE_ENTRY: &str = "2026/11/21 00:42:05 [error] 9037#0: init_by_lua error: \
        /k/kong/init.lua:708: error loading plugin schemas: on plugin 'absent': absent plugin is \
        enabled but not installed;\nno plugin found\nstack traceback:\n\
        \t[C]: in function 'assert'\n";

    fn init_failure() -> LoggedError {
        LoggedError::InitFailed(
            "error loading plugin schemas: on plugin 'absent': absent plugin is enabled but not \
             installed; no plugin found"
                .into(),
        )
    }

    #[test]
    fn only_errors_after_the_mark_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("error.log");
        fs::write(&path, format!("{NOISE}{INIT_FAILURE_ENTRY}")).unwrap();
        let mut log = ErrorLog::from_now(std::slice::from_ref(&path));
        let mark = log.marks();
        assert_eq!(log.poll(), []);
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(format!("{NOISE}{INIT_FAILURE_ENTRY}{NOISE}").as_bytes())
            .unwrap();
        assert_eq!(log.poll(), [init_failure()]);
        assert_eq!(log.poll(), []);
        assert_eq!(ErrorLog::from_marks(&mark).poll(), [init_failure()]);
    }

    #[test]
    fn a_rotation_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("error.log");
        fs::write(&path, NOISE).unwrap();
        let mut log = ErrorLog::from_now(std::slice::from_ref(&path));
        File::options()
            .append(true)
            .open(&path)
            .unwrap()
            .write_all(INIT_FAILURE_ENTRY.as_bytes())
            .unwrap();
        fs::rename(&path, dir.path().join("error.log.1")).unwrap();
        fs::write(&path, INIT_FAILURE_ENTRY).unwrap();
        assert_eq!(log.poll(), [init_failure(), init_failure()]);
        // Emptied in place.
        fs::write(&path, "").unwrap();
        log.poll();
        fs::write(&path, INIT_FAILURE_ENTRY).unwrap();
        assert_eq!(log.poll(), [init_failure()]);
    }

    #[test]
    fn entries_age_while_the_log_is_idle() {
        let text = "2026/11/20 23:58:00 [error] 1#0: a\n\
                    2026/11/20 23:59:40 [error] 1#0: b\n\
                    2026/11/21 00:00:10 [error] 1#0: c\n";
        let count_after =
            |idle_seconds| recent_entries(text, Duration::from_secs(idle_seconds)).count();
        // The entries were written 130, 30 and 0 seconds before the log became idle.
        assert_eq!(count_after(0), 2);
        assert_eq!(count_after(40), 1);
        assert_eq!(count_after(61), 0);
    }

    #[test]
    fn entries_of_other_processes_are_skipped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), INIT_FAILURE_ENTRY).unwrap();
        assert_eq!(
            ErrorLog::from_start(file.path()).poll_of(9037),
            [init_failure()]
        );
        assert_eq!(ErrorLog::from_start(file.path()).poll_of(i32::MAX), []);
    }

    #[test]
    fn errors_are_classified() {
        let classify = |text| classify_error(&ErrorLogEntry::parse(text).unwrap());
        let unsafe_line = "2026/11/21 02:27:17 [alert] 12610#0: *2 [lua] init.lua:1874: \
            admin_content(): unsafe request processing due to earlier initialization errors; \
            this node must be restarted (failed to execute the \"init_worker\" handler for \
            plugin \"broken\": /x/kong/plugins/broken/handler.lua:2: boom), client: 127.0.0.1, \
            server: kong_admin, request: \"GET / HTTP/1.1\"\n";
        assert_eq!(
            classify(unsafe_line),
            Some(LoggedError::Unsafe(
                "failed to execute the \"init_worker\" handler for plugin \"broken\": \
                 /x/kong/plugins/broken/handler.lua:2: boom"
                    .into()
            ))
        );
        let emerg = "2026/11/21 02:27:17 [emerg] 12610#0: bind() to 127.0.0.1:80 failed (98: \
            Address already in use)\n";
        assert_eq!(
            classify(emerg),
            Some(LoggedError::Emergency(
                "bind() to 127.0.0.1:80 failed (98: Address already in use)".into()
            ))
        );
        let thrown = "2026/11/21 02:27:17 [error] 12610#0: init_worker_by_lua error: \
            /k/kong/db/dao/plugins.lua:84: attempt to compare number with string\n\
            stack traceback:\n\t[C]: in function 'sort'\n";
        assert_eq!(
            classify(thrown),
            Some(LoggedError::WorkerInit(
                "attempt to compare number with string".into()
            ))
        );
    }
}
