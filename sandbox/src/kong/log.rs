//! Writes the stand-in's error log, in nginx's format.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use jiff::ZonedDateTime;

/// The log levels, the most severe first.
const LEVELS: [&str; 8] = [
    "emerg", "alert", "crit", "error", "warn", "notice", "info", "debug",
];
/// The position of `error` in [`LEVELS`]. A message of an unknown level counts as an error.
const ERROR: usize = 3;
/// The position of `notice`, Kong's default, which replaces an unknown `log_level`.
const NOTICE: usize = 5;

/// The process's log, inherited over forks; lines go out in one write each.
static ERROR_LOG: Mutex<Option<Sink>> = Mutex::new(None);

struct Sink {
    file: File,
    /// The position in [`LEVELS`] of the least severe level that is written.
    threshold: usize,
}

/// The file that a setting like `proxy_error_log` names. An absolute path replaces the prefix.
pub fn path(prefix: &Path, setting: &str) -> PathBuf {
    prefix.join(if setting == "stderr" {
        "/dev/stderr"
    } else {
        setting
    })
}

/// Opens the error log, for messages at `level` or a more severe one.
pub fn open(path: &Path, level: &str) -> std::io::Result<()> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let threshold = position_of(level).unwrap_or(NOTICE);
    if let Ok(mut sink) = ERROR_LOG.lock() {
        *sink = Some(Sink { file, threshold });
    }
    Ok(())
}

fn position_of(level: &str) -> Option<usize> {
    LEVELS.iter().position(|known| *known == level)
}

/// Writes one line: time, level, `pid#thread`, message. Without an open log it is dropped.
pub fn write(level: &str, message: &str) {
    let position = position_of(level).unwrap_or(ERROR);
    let Ok(mut sink) = ERROR_LOG.lock() else {
        return;
    };
    let Some(sink) = sink.as_mut() else { return };
    if position <= sink.threshold {
        let line = format!(
            "{} [{level}] {}#0: {message}\n",
            timestamp(),
            std::process::id()
        );
        // A full disk must not take the node down; nginx drops the line too.
        let _ = sink.file.write_all(line.as_bytes());
    }
}

/// Local time as nginx and Kong's command line print it.
pub fn timestamp() -> String {
    ZonedDateTime::now()
        .strftime("%Y/%m/%d %H:%M:%S")
        .to_string()
}
