//! Writes the access logs of the proxy, as the rendered nginx configuration declares them.
//!
//! It imitates `access_log` with a format, `buffer=` and `flush=`, but not `if=`, `gzip` or syslog.
//! [`write_for_admin_api`] writes the simpler log of the Admin API.

mod declarations;
mod format;

use std::cell::RefCell;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use crate::kong::conf::EffectiveConf;
use crate::kong::directives::parse_duration;
use declarations::Declarations;
use format::AccessLogFormat;
pub use format::{COMBINED, LogVariables};

thread_local! {
    /// The master opens them, and each worker inherits them with buffers of its own.
    static LOGS: RefCell<Vec<AccessLog>> = const { RefCell::new(Vec::new()) };
}

struct AccessLog {
    file: File,
    format: AccessLogFormat,
    buffer: Vec<u8>,
    /// 0 for an unbuffered log.
    buffer_size: usize,
    flush_after: Option<Duration>,
}

impl AccessLog {
    /// `arguments` are those of one `access_log`: the file, the format's name, and options.
    /// Returns `None` for syslog, an undeclared format, or a file that cannot be opened.
    fn open(prefix: &Path, arguments: &[String], declarations: &Declarations) -> Option<Self> {
        let name = arguments
            .first()
            .filter(|name| !name.starts_with("syslog:"))?;
        let format = match arguments.get(1).map(String::as_str) {
            None | Some("combined") => AccessLogFormat::parse(&[COMBINED.to_owned()]),
            Some(format) => AccessLogFormat::parse(declarations.formats.get(format)?),
        };
        let find_option = |key| arguments.iter().find_map(|word| word.strip_prefix(key));
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(prefix.join(name));
        Some(Self {
            file: file.ok()?,
            format,
            buffer: Vec::new(),
            buffer_size: find_option("buffer=").and_then(parse_size).unwrap_or(0),
            flush_after: find_option("flush=").and_then(parse_duration),
        })
    }

    /// Buffers or writes the request's line. If it is the first in the buffer, returns the delay
    /// after which the caller must flush.
    fn append(&mut self, request: &LogVariables) -> Option<Duration> {
        let line = self.format.render(request);
        if self.buffer.len() + line.len() > self.buffer_size {
            self.flush();
        }
        self.buffer.extend(&line);
        // A line that does not fit is written at once. In an unbuffered log, no line fits.
        if line.len() > self.buffer_size {
            self.flush();
        }
        let is_first_in_buffer = self.buffer.len() == line.len();
        if is_first_in_buffer {
            self.flush_after
        } else {
            None
        }
    }

    fn flush(&mut self) {
        // On a full disk, nginx drops the lines too.
        let _ = self.file.write_all(&self.buffer);
        self.buffer.clear();
    }
}

/// Opens the logs of the proxy, in place of the former ones.
pub fn open(prefix: &Path, conf: &EffectiveConf) {
    let declarations = Declarations::read(prefix);
    // A custom template may have no server block for the proxy. Then Kong's setting names the log.
    let setting = conf.text("proxy_access_log").split_whitespace();
    let from_setting: Vec<Vec<String>> = vec![setting.map(str::to_owned).collect()];
    let directives = declarations.proxy_logs.as_ref().unwrap_or(&from_setting);

    // `off` cancels all logs of its block.
    if directives.iter().any(|arguments| arguments == &["off"]) {
        return LOGS.set(Vec::new());
    }
    let logs = directives
        .iter()
        .filter_map(|arguments| AccessLog::open(prefix, arguments, &declarations));
    LOGS.set(logs.collect());
}

/// Logs one request. Only a worker may call it.
pub fn write(request: &LogVariables) {
    LOGS.with_borrow_mut(|logs| {
        for (index, log) in logs.iter_mut().enumerate() {
            if let Some(delay) = log.append(request) {
                tokio::task::spawn_local(async move {
                    tokio::time::sleep(delay).await;
                    // The index stays valid, because only the master replaces its logs.
                    LOGS.with_borrow_mut(|logs| logs[index].flush());
                });
            }
        }
    });
}

/// Logs one request to the Admin API, without a buffer.
pub fn write_for_admin_api(conf: &EffectiveConf, request: &LogVariables) {
    let name = conf.text("admin_access_log").to_owned();
    if name != "off"
        && let Some(mut log) = AccessLog::open(&conf.prefix(), &[name], &Declarations::default())
    {
        log.append(request);
    }
}

/// Writes all buffers, as a worker does when it exits.
pub fn flush() {
    LOGS.with_borrow_mut(|logs| logs.iter_mut().for_each(AccessLog::flush));
}

/// Parses a size such as `64k`.
fn parse_size(text: &str) -> Option<usize> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[digits.len()..] {
        "" => 1,
        "k" | "K" => 1 << 10,
        "m" | "M" => 1 << 20,
        _ => return None,
    };
    digits.parse::<usize>().ok()?.checked_mul(unit)
}
