//! Splits nginx's error log into entries, and an entry into its parts. Every reader of that log
//! begins here.
//!
//! ```text
//! 2026/11/21 00:42:05 [error] 77#0: *25 MESSAGE, client: ::1, request: "GET / HTTP/1.1"
//! └─ header ───────────────────────────┘       └─ context ────────────────────────────┘
//! ```
//!
//! nginx escapes nothing here. Clients control most of the context and any text that the message
//! quotes. So a reader decides by the header and by the beginning of the message, and never
//! searches an entry.
//!
//! An entry may have several lines. [`entries`] finds where each one begins.
#![deny(clippy::disallowed_methods)]

mod boundaries;

use std::borrow::Cow;
use std::ops::Range;

use jiff::civil::DateTime;

pub use self::boundaries::entries;

/// OpenResty cuts an entry off at so many bytes, with its line break.
pub(super) const MAX_ENTRY_BYTES: usize = 4096;
/// The offset of that line break in an entry that was cut off.
const CUT_OFFSET: usize = MAX_ENTRY_BYTES - 1;
/// The beginning of a header; `0` stands for a digit.
const TIME_PATTERN: &str = "0000/00/00 00:00:00";
/// A context begins with one of these for a request, and with [`PHASE_MARK`] otherwise.
const CLIENT_MARKS: [&str; 2] = [", client: ", ", udp client: "];
const PHASE_MARK: &str = ", context: ";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    Debug,
    Info,
    Notice,
    Warn,
    Error,
    Crit,
    Alert,
    Emerg,
}

impl LogLevel {
    fn parse(word: &str) -> Option<Self> {
        Some(match word {
            "debug" => Self::Debug,
            "info" => Self::Info,
            "notice" => Self::Notice,
            "warn" => Self::Warn,
            "error" => Self::Error,
            "crit" => Self::Crit,
            "alert" => Self::Alert,
            "emerg" => Self::Emerg,
            _ => return None,
        })
    }
}

/// One entry of the error log. It borrows the log's text.
#[derive(Clone, Copy, Debug)]
pub struct ErrorLogEntry<'a> {
    pub level: LogLevel,
    /// The process that wrote it.
    pub pid: i32,
    /// The text between header and context. It may have several lines.
    pub message: &'a str,
    /// Empty if the entry has none, or was cut off before it.
    pub context: &'a str,
    header: &'a str,
    /// Header, message and context.
    text: &'a str,
    /// The header has a connection number (`*25`). Requests have one, and so do timers and
    /// `init_worker`.
    has_connection: bool,
}

/// A message of `ngx.log` or `kong.log`.
#[derive(Clone, Copy, Debug)]
pub struct LuaMessage<'a> {
    /// Without its directory.
    pub file: &'a str,
    pub line: u32,
    /// Empty if the entry names none.
    pub function: &'a str,
    pub text: &'a str,
}

impl<'a> ErrorLogEntry<'a> {
    /// Parses the text of one entry; `None` unless it begins with a header:
    /// `TIME [LEVEL] PID#THREAD: `, and perhaps `*CONNECTION `.
    pub fn parse(text: &'a str) -> Option<Self> {
        if !begins_with_time(text.as_bytes()) {
            return None;
        }
        let after_time = &text[TIME_PATTERN.len()..];
        let (level, after_level) = after_time.strip_prefix(" [")?.split_once("] ")?;
        let (pid, after_pid) = after_level.split_once('#')?;
        let after_thread = skip_digits(after_pid).strip_prefix(": ")?;
        let after_connection = after_thread
            .strip_prefix('*')
            .and_then(|rest| skip_digits(rest).strip_prefix(' '));
        let body = after_connection.unwrap_or(after_thread);
        let header = &text[..text.len() - body.len()];

        let body_end = body.trim_end_matches('\n').len();
        let context = find_context(body).unwrap_or(body_end..body_end);
        let end = find_entry_end(text, header.len() + context.end);
        Some(Self {
            level: LogLevel::parse(level)?,
            pid: pid.parse().ok()?,
            message: &body[..context.start],
            text: &text[..end],
            context: &body[context],
            header,
            has_connection: after_connection.is_some(),
        })
    }

    /// When the entry was written, in Kong's time zone.
    pub fn time(&self) -> Option<DateTime> {
        DateTime::strptime("%Y/%m/%d %T", &self.header[..TIME_PATTERN.len()]).ok()
    }

    /// The first line of the message, if a process wrote it outside of any request or timer.
    pub fn process_message(&self) -> Option<&'a str> {
        (!self.has_connection).then(|| first_line(self.message))
    }

    /// Whether the entry is about a request. A cut-off entry counts too, because it may have lost
    /// its context.
    pub fn is_about_request(&self) -> bool {
        let names_client = CLIENT_MARKS.iter().any(|mark| self.context.contains(mark));
        let is_cut_off = self.text.len() >= CUT_OFFSET;
        self.has_connection && (names_client || is_cut_off)
    }

    /// Parses a message of `ngx.log`: `[lua] init.lua:12: function(): text`.
    pub fn parse_ngx_log(&self) -> Option<LuaMessage<'a>> {
        let message = self.message.trim_prefix("stream ");
        let (source, rest) = message.strip_prefix("[lua] ")?.split_once(": ")?;
        let (file, line) = source.split_once(':')?;
        // The function is optional. If the part before `(): ` has a space, it belongs to the text.
        let (function, text) = rest
            .split_once("(): ")
            .filter(|(name, _)| !name.contains(' '))
            .unwrap_or(("", rest));
        Some(LuaMessage {
            file,
            line: line.parse().ok()?,
            function,
            text,
        })
    }

    /// Parses a message of `kong.log`: `[kong] init.lua:12 text`. A plugin's text begins with its
    /// name in brackets.
    pub fn parse_kong_log(&self) -> Option<LuaMessage<'a>> {
        let (source, text) = self.message.strip_prefix("[kong] ")?.split_once(' ')?;
        let (file, line) = source.split_once(':')?;
        Some(LuaMessage {
            file,
            line: line.parse().ok()?,
            function: "",
            text,
        })
    }

    /// The value of the first `, NAME: "value"` anywhere in the entry, usually in its context. A
    /// client can forge it, so it serves only to scrub request data, not to classify the entry.
    pub fn field(&self, name: &str) -> Option<&'a str> {
        let (_, rest) = self.text.split_once(&format!(", {name}: \""))?;
        let value = rest.lines().next()?.split("\", ").next()?;
        Some(value.trim_end_matches('"'))
    }
}

/// The offset at which the entry in `text` ends. Usually that is the end of its context.
///
/// An entry of the maximum length was cut off, and may have lost its real context. What looks like
/// one may then be text that the message quotes, so the entry reaches at least up to the cut.
fn find_entry_end(text: &str, context_end: usize) -> usize {
    let is_cut_off = text.as_bytes().get(CUT_OFFSET) == Some(&b'\n');
    if is_cut_off {
        context_end.max(CUT_OFFSET)
    } else {
        context_end
    }
}

pub(super) fn begins_with_time(line: &[u8]) -> bool {
    line.len() > TIME_PATTERN.len()
        && line
            .iter()
            .zip(TIME_PATTERN.bytes())
            .all(|(byte, pattern)| match pattern {
                b'0' => byte.is_ascii_digit(),
                _ => *byte == pattern,
            })
}

fn skip_digits(text: &str) -> &str {
    text.trim_start_matches(|c: char| c.is_ascii_digit())
}

/// The first line of a message, without anything that looks like a context.
pub fn first_line(message: &str) -> &str {
    let line = message.lines().next().unwrap_or_default();
    &line[..find_context_mark(line).unwrap_or(line.len())]
}

/// The position of the first text in `line` that looks like the beginning of a context.
fn find_context_mark(line: &str) -> Option<usize> {
    memchr::memchr_iter(b',', line.as_bytes()).find(|at| begins_with_context_mark(&line[*at..]))
}

fn begins_with_context_mark(text: &str) -> bool {
    CLIENT_MARKS.iter().any(|mark| text.starts_with(mark)) || text.starts_with(PHASE_MARK)
}

/// Finds the context in `body`, searching from the last line up.
///
/// A mark on an earlier line is quoted text. Taking it for the context would cut the Lua stack
/// trace below it off the message.
fn find_context(body: &str) -> Option<Range<usize>> {
    let mut end = body.len();
    for line in body.rsplit('\n') {
        let start = end - line.len();
        if let Some(at) = find_context_mark(line) {
            return Some(start + at..end);
        }
        end = start.saturating_sub(1);
    }
    None
}

/// The text of a log, with `?` for each invalid byte, so that entries keep their length.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| '?'));
    }
    text.into()
}

/// Removes the entries about requests, which have text of clients, from the output of a Kong.
pub fn without_requests(text: &str) -> String {
    let mut kept = String::new();
    let mut rest = text;
    for entry in entries(text)
        .into_iter()
        .filter(ErrorLogEntry::is_about_request)
    {
        if let Some((before, after)) = rest.split_once(entry.text) {
            kept.push_str(before);
            rest = after;
        }
    }
    kept + rest
}
