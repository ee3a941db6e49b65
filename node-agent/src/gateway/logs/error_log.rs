//! Reads Kong's error log from a given position, to find the errors of a reload or of a new worker.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::civil::DateTime;

use super::kong_messages;
use super::log_file::LogFile;
pub use super::log_file::LogMark;

/// Bytes that are read at once. A reload that writes more has logged its errors in the first part.
const MAX_READ: u64 = 8 << 20;
const RECENT: Duration = Duration::from_secs(60);

/// An error in the log, with Kong's own message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoggedError {
    /// The master discarded the new configuration.
    InitFailed(String),
    /// nginx rejected its configuration.
    Emergency(String),
    /// A worker failed to initialize.
    WorkerInit(String),
    /// A worker that failed to initialize answers requests.
    Unsafe(String),
    /// A request ended in a Lua error. This is the cause when the Admin API answers 500.
    Runtime(String),
}

/// Follows one or more log files.
#[derive(Debug)]
pub struct ErrorLog {
    files: Vec<LogFile>,
    ignored: BTreeSet<i32>,
}

impl ErrorLog {
    /// Starts at the current end of each file. Files that are not regular, such as pipes, cannot be read back.
    pub fn from_now(paths: &[PathBuf]) -> Self {
        let files = paths.iter().map(|path| LogFile::near_end(path, 0)).collect();
        Self { files, ignored: BTreeSet::new() }
    }

    /// Starts at the beginning of the file.
    pub fn from_start(path: &Path) -> Self {
        Self::from_marks(&[LogMark { path: path.to_owned(), device: 0, inode: 0, offset: 0 }])
    }

    /// Starts at remembered positions.
    pub fn from_marks(marks: &[LogMark]) -> Self {
        Self { files: marks.iter().map(LogFile::at).collect(), ignored: BTreeSet::new() }
    }

    /// Skips the entries of these processes.
    #[must_use]
    pub fn ignoring(self, pids: BTreeSet<i32>) -> Self {
        Self { ignored: pids, ..self }
    }

    pub fn marks(&self) -> Vec<LogMark> {
        self.files.iter().map(LogFile::mark).collect()
    }

    /// The errors that were logged since the last call.
    pub fn poll(&mut self) -> Vec<LoggedError> {
        let text: Vec<u8> = self.files.iter_mut().flat_map(|file| file.read(MAX_READ)).collect();
        let text = String::from_utf8_lossy(&text);
        let counts = |entry: &&str| writer(entry).is_none_or(|pid| !self.ignored.contains(&pid));
        entries(&text).filter(counts).filter_map(finding).collect()
    }
}

/// `2026/11/21 00:42:05 [error] …`: the beginning of an entry; other lines belong to the entry before them.
fn begins_entry(line: &str) -> bool {
    let bytes = line.as_bytes();
    bytes.len() > 20
        && bytes[4] == b'/'
        && bytes[7] == b'/'
        && bytes[13] == b':'
        && bytes[..4].iter().all(u8::is_ascii_digit)
        && line.get(20..21) == Some("[")
}

/// The process that wrote an entry, from `… [notice] 4679#0: …`.
pub fn writer(entry: &str) -> Option<i32> {
    entry.split_once("] ")?.1.split_once('#')?.0.parse().ok()
}

/// A worker that ended abnormally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    pub pid: i32,
    /// Such as `on signal 11`.
    pub how: String,
}

/// The crash that the master reports in an entry.
pub fn crash(entry: &str) -> Option<Crash> {
    let (pid, how) = entry.split_once(": ")?.1.strip_prefix("worker process ")?.split_once(" exited ")?;
    let how = how.lines().next().filter(|how| *how != "with code 0")?;
    Some(Crash { pid: pid.parse().ok()?, how: how.chars().take(60).collect() })
}

/// Whether nginx or Kong says in the entry that an upstream failed.
pub(crate) fn blames_upstream(entry: &str) -> bool {
    let text = entry.split_once(", client: ").map_or("", |(text, _)| text);
    let is_nginx = !text.contains("[kong] ")
        && !text.contains("[lua] ")
        && !text.contains("lua ")
        && !text.contains("_by_lua");
    text.contains("[error] ")
        && ((is_nginx && text.ends_with(" upstream")) || text.contains("DNS resolution failed"))
}

/// The entries of a log, each with the lines that belong to it. Text before the first entry is skipped.
pub fn entries(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let mut begin = None;
        let mut at = 0;
        for line in rest.split_inclusive('\n') {
            if begins_entry(line) && begin.replace(begin.unwrap_or(at)).is_some() {
                break;
            }
            at += line.len();
        }
        let entry = &rest[begin?..at];
        rest = &rest[at..];
        Some(entry)
    })
}

/// The whole lines in the last `bytes` of a log, and the time since it was last written.
pub fn tail(path: &Path, bytes: u64) -> (String, Duration) {
    let text = LogFile::near_end(path, bytes).read(bytes);
    let idle = path.metadata().ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
    (String::from_utf8_lossy(&text).into_owned(), idle.unwrap_or_default())
}

/// The entries of the last minute, in a log that was last written `idle` ago. Ages count back from the last entry, because
/// Kong's time zone may differ from that of this process.
pub fn recent(text: &str, idle: Duration) -> impl Iterator<Item = &str> {
    let time = |entry: &str| DateTime::strptime("%Y/%m/%d %H:%M:%S", entry.get(..19)?).ok();
    let last = entries(text).last().and_then(time);
    entries(text).filter(move |entry| {
        last.zip(time(entry))
            .is_some_and(|(last, at)| last.duration_since(at).unsigned_abs() + idle <= RECENT)
    })
}

pub fn finding(entry: &str) -> Option<LoggedError> {
    let says = |part: &str| entry.contains(part);
    if says("init_by_lua error: ") {
        Some(LoggedError::InitFailed(kong_messages::sentence(entry)))
    } else if says("worker initialization error: ") || says("init_worker_by_lua error: ") {
        Some(LoggedError::WorkerInit(kong_messages::sentence(entry)))
    } else if says("unsafe request processing due to earlier initialization errors") {
        Some(LoggedError::Unsafe(in_brackets(entry)))
    } else if says(" [emerg] ") {
        let words =
            entry.split_once("#0: ").or_else(|| entry.split_once("[emerg] ")).map_or(entry, |(_, rest)| rest);
        Some(LoggedError::Emergency(kong_messages::sentence(words)))
    } else if says("lua entry thread aborted: runtime error: ") {
        Some(LoggedError::Runtime(kong_messages::sentence(entry)))
    } else {
        None
    }
}

/// `… this node must be restarted (REASON), client: …`
fn in_brackets(entry: &str) -> String {
    let reason = entry
        .split_once("must be restarted (")
        .map(|(_, rest)| rest.split("), client:").next().unwrap_or(rest));
    kong_messages::sentence(reason.unwrap_or(entry))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::io::Write;

    use super::*;

    const NOISE: &str =
        "2026/11/21 00:42:05 [notice] 9037#0: signal 1 (SIGHUP) received from 9236, reconfiguring\n";
    const REFUSED: &str = "2026/11/21 00:42:05 [error] 9037#0: init_by_lua error: /k/kong/init.lua:708: error loading plugin schemas: on \
        plugin 'absent': absent plugin is enabled but not installed;\nno plugin found\nstack traceback:\n\t[C]: in function 'assert'\n";

    fn words() -> LoggedError {
        LoggedError::InitFailed(
            "error loading plugin schemas: on plugin 'absent': absent plugin is enabled but not installed; no plugin found".into(),
        )
    }

    #[test]
    fn only_errors_after_the_mark_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("error.log");
        fs::write(&path, format!("{NOISE}{REFUSED}")).unwrap();
        let mut log = ErrorLog::from_now(std::slice::from_ref(&path));
        let mark = log.marks();
        assert_eq!(log.poll(), []);
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(format!("{NOISE}{REFUSED}{NOISE}").as_bytes()).unwrap();
        assert_eq!(log.poll(), [words()]);
        assert_eq!(log.poll(), []);
        assert_eq!(ErrorLog::from_marks(&mark).poll(), [words()]);
    }

    #[test]
    fn a_rotation_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("error.log");
        fs::write(&path, NOISE).unwrap();
        let mut log = ErrorLog::from_now(std::slice::from_ref(&path));
        File::options().append(true).open(&path).unwrap().write_all(REFUSED.as_bytes()).unwrap();
        fs::rename(&path, dir.path().join("error.log.1")).unwrap();
        fs::write(&path, REFUSED).unwrap();
        assert_eq!(log.poll(), [words(), words()]);
        // Emptied in place.
        fs::write(&path, "").unwrap();
        log.poll();
        fs::write(&path, REFUSED).unwrap();
        assert_eq!(log.poll(), [words()]);
    }

    #[test]
    fn entries_age_while_the_log_is_idle() {
        let text = "2026/11/20 23:58:00 [error] 1#0: a\n\
                    2026/11/20 23:59:40 [error] 1#0: b\n\
                    2026/11/21 00:00:10 [error] 1#0: c\n";
        assert_eq!([0, 40, 61].map(|idle| recent(text, Duration::from_secs(idle)).count()), [2, 1, 0]);
    }

    #[test]
    fn errors_are_classified() {
        let unsafe_line = "2026/11/21 02:27:17 [alert] 12610#0: *2 [lua] init.lua:1874: admin_content(): unsafe request processing due to \
            earlier initialization errors; this node must be restarted (failed to execute the \"init_worker\" handler for plugin \
            \"broken\": /x/kong/plugins/broken/handler.lua:2: boom), client: 127.0.0.1, server: kong_admin, request: \"GET / HTTP/1.1\"\n";
        assert_eq!(
            finding(unsafe_line),
            Some(LoggedError::Unsafe(
                "failed to execute the \"init_worker\" handler for plugin \"broken\": /x/kong/plugins/broken/handler.lua:2: boom".into()
            ))
        );
        let emerg = "2026/11/21 02:27:17 [emerg] 12610#0: bind() to 127.0.0.1:80 failed (98: Address already in use)\n";
        assert_eq!(
            finding(emerg),
            Some(LoggedError::Emergency("bind() to 127.0.0.1:80 failed (98: Address already in use)".into()))
        );
        let thrown = "2026/11/21 02:27:17 [error] 12610#0: init_worker_by_lua error: /k/kong/db/dao/plugins.lua:84: attempt to compare \
            number with string\nstack traceback:\n\t[C]: in function 'sort'\n";
        assert_eq!(
            finding(thrown),
            Some(LoggedError::WorkerInit("attempt to compare number with string".into()))
        );
    }
}
