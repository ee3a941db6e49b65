//! Picks the plugin's own lines from Kong's error log, for the output of `kctl plugin try`. Pure.
//!
//! An entry begins with its time and level, and may have several lines. nginx ends it with details
//! of the request, such as `, client: …`. This one is from `kong.log.warn("slow")` in the plugin
//! `gate`:
//!
//! ```text
//! 2026/01/02 10:00:00 [warn] 7#0: *1 [kong] handler.lua:12 [gate] slow, client: 127.0.0.1, …
//! ```

use kctl_kong::logs::entry::{
    ErrorLogEntry, LogLevel, LuaMessage, first_line as first_line_without_context,
};
use kctl_package::Package;
use kctl_rehearsal::run::Call;
use serde::Serialize;

use crate::staged::Staged;

#[derive(Serialize)]
pub struct LogLine {
    /// A level of nginx, such as `warn`; or `output` for what a plugin in Go has printed.
    pub level: String,
    /// `FILE:LINE` of the plugin's call that has logged this; empty if no such call was found.
    pub place: String,
    pub message: String,
}

/// Selects what the plugin has logged, and Kong's errors about its files. It leaves out the
/// uncaught errors of `calls`, which the command reports as problems.
pub fn select(log: &str, calls: &[Call], staged: &Staged<'_>) -> Vec<LogLine> {
    let mut lines: Vec<LogLine> = Vec::new();
    for entry in split_entries(log) {
        // `kong.log.inspect` draws a box, with an entry for each row.
        if let Some(row) = entry.message.strip_prefix('|')
            && let Some(last) = lines.last_mut()
        {
            let row = staged.quote(&row.trim_end_matches([' ', '|']).into());
            last.message += &format!("\n{row}");
            continue;
        }
        let line = parse_own_entry(&entry, staged).or_else(|| parse_error_about(&entry, staged));
        let Some(line) = line else {
            continue;
        };
        // Drop Kong's report of an uncaught error. A plugin may also log the same text before it
        // throws it. That entry stays if `find_place` has traced it to a call in the plugin's code.
        let is_traced_to_logging_call = !line.place.is_empty();
        if is_traced_to_logging_call || !quotes_uncaught_error(&entry, calls) {
            lines.push(line);
        }
    }
    if staged.has_go_plugin() {
        lines.extend(find_server_output(log, staged));
    }
    lines
}

fn quotes_uncaught_error(entry: &ErrorLogEntry<'_>, calls: &[Call]) -> bool {
    let mut errors = calls.iter().filter_map(|call| call.error.as_ref());
    errors.any(|error| entry.message.contains(error.expose()))
}

/// Splits the log at every line that begins like an entry. A client could forge such a line, but a
/// trial has no clients except kctl.
fn split_entries(log: &str) -> Vec<ErrorLogEntry<'_>> {
    let mut starts = Vec::new();
    let mut position = 0;
    for line in log.split_inclusive('\n') {
        if ErrorLogEntry::parse(line).is_some() {
            starts.push(position);
        }
        position += line.len();
    }
    starts.push(log.len());
    starts
        .array_windows()
        .filter_map(|&[start, end]| ErrorLogEntry::parse(&log[start..end]))
        .collect()
}

/// What the server of a plugin in Go has printed. `log` has that after Kong's last entry.
fn find_server_output(log: &str, staged: &Staged<'_>) -> Option<LogLine> {
    let mut lines: Vec<&str> = log
        .lines()
        .rev()
        .take_while(|line| !belongs_to_entry(line))
        .collect();
    lines.reverse();
    (!lines.is_empty()).then(|| LogLine {
        level: "output".into(),
        place: String::new(),
        message: staged.quote(&lines.join("\n").into()),
    })
}

/// Whether the line begins an entry, or ends one with nginx's context, such as `, client: …`.
fn belongs_to_entry(line: &str) -> bool {
    let has_context = first_line_without_context(line) != line;
    ErrorLogEntry::parse(line).is_some() || has_context
}

/// An entry of Kong that names a file of the plugin, such as an error in one of its callbacks.
fn parse_error_about(entry: &ErrorLogEntry<'_>, staged: &Staged<'_>) -> Option<LogLine> {
    let original = first_line_without_context(entry.message);
    // This replaces the temporary paths of the plugin's files with those in the author's sources.
    let names_file_of_plugin = staged.with_source_paths(original) != original;
    (entry.level == LogLevel::Error && names_file_of_plugin).then(|| LogLine {
        level: level_name(entry),
        place: String::new(),
        message: staged.quote(&original.into()),
    })
}

fn level_name(entry: &ErrorLogEntry<'_>) -> String {
    format!("{:?}", entry.level).to_lowercase()
}

/// An entry that the plugin has written.
fn parse_own_entry(entry: &ErrorLogEntry<'_>, staged: &Staged<'_>) -> Option<LogLine> {
    let message = entry
        .parse_kong_log()
        .or_else(|| entry.parse_ngx_log())
        .or_else(|| parse_inspection(entry))?;
    // `kong.log` names the plugin, but only in its phases. `ngx.log` never does.
    let named = staged.packages().find_map(|package| {
        let text = message
            .text
            .strip_prefix(&format!("[{}]", package.plugin))?;
        Some((package, text))
    });
    let place = match named {
        Some((package, _)) => find_place(&message, package, staged),
        None => staged
            .packages()
            .find_map(|package| find_place(&message, package, staged)),
    };
    let after_name = named.map(|(_, text)| text);
    let is_from_plugin = place.is_some() || after_name.is_some();
    if !is_from_plugin {
        return None;
    }
    Some(LogLine {
        level: level_name(entry),
        place: place.unwrap_or_default(),
        message: staged.quote(&after_name.unwrap_or(message.text).trim().into()),
    })
}

/// Parses a message of `kong.log.inspect`: `[kong] handler.lua:access:12 text`.
fn parse_inspection<'a>(entry: &ErrorLogEntry<'a>) -> Option<LuaMessage<'a>> {
    let (source, text) = entry.message.strip_prefix("[kong] ")?.split_once(' ')?;
    let (file, rest) = source.split_once(':')?;
    let (function, line) = rest.split_once(':')?;
    Some(LuaMessage {
        file,
        line: line.parse().ok()?,
        function,
        // The line ends with the upper edge of the box that Kong draws around the value.
        text: text.trim_end_matches(['-', '+']),
    })
}

/// Finds the `FILE:LINE` of the plugin that has logged the message.
///
/// A message names its file without the directory, and Kong has a `handler.lua` too. So a file of
/// the plugin matches only if it also has a call that logs in that line.
fn find_place(message: &LuaMessage<'_>, package: &Package, staged: &Staged<'_>) -> Option<String> {
    for (path, code) in package.installed_files() {
        let file_name = path.rsplit('/').next();
        if file_name == Some(message.file) && looks_like_logging(code, message.line as usize) {
            return Some(format!("{}:{}", staged.source_path(&path), message.line));
        }
    }
    None
}

/// `line_number` counts from 1.
fn looks_like_logging(code: &[u8], line_number: usize) -> bool {
    const WORDS: [&str; 7] = [
        "log", "print", "debug(", "info(", "notice(", "warn(", "err(",
    ];

    let Some(index) = line_number.checked_sub(1) else {
        return false;
    };
    let code = String::from_utf8_lossy(code);
    let line = code.lines().nth(index).unwrap_or_default().to_lowercase();
    WORDS.iter().any(|word| line.contains(word))
}
