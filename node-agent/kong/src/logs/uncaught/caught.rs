//! Recognises the errors of plugins that Kong catches and logs itself, in the phases `access` and
//! `configure`:
//!
//! ```text
//! [kong] init.lua:406 [my-auth] ERROR
//! [kong] plugins_iterator.lua:LINE failed to execute plugin 'my-auth:configure (ERROR)
//! ```
//!
//! A plugin's own log message can look like the first. After the tail call
//! `return kong.log.err(…)`, Lua names the plugin's caller as the source, and that is Kong's
//! `init.lua` too. Only the line number tells the two apart.

use kctl_conf_editor::dialect::KongVersion;

use super::{LuaError, parse_position};
use crate::logs::entry::ErrorLogEntry;

/// The lines of `kong/init.lua` that show in entries about plugins. They tell an error that Kong
/// caught from text that a plugin logged.
struct InitLines {
    /// The line that logs an error of the access phase.
    logs_error: u32,
    /// The lines that call plugins in the other phases.
    calls_plugins: [u32; 2],
}

impl InitLines {
    fn of(kong: KongVersion) -> Option<Self> {
        let (logs_error, calls_plugins) = match kong.major_minor() {
            (2, 8) => (297, [316, 326]),
            (3, 0) => (290, [322, 341]),
            (3, 1) => (333, [292, 374]),
            (3, 2) => (354, [313, 395]),
            (3, 3) => (359, [318, 400]),
            (3, 4) => (363, [322, 404]),
            (3, 5 | 6) => (405, [340, 461]),
            (3, 7 | 8) => (409, [344, 465]),
            (3, 9) => (406, [341, 462]),
            _ => return None,
        };
        Some(Self {
            logs_error,
            calls_plugins,
        })
    }
}

/// For a build of Kong whose lines are unknown: the line that logs errors is at least this far into
/// `init.lua`. A plugin's own `init.lua` is rarely that long.
const EARLIEST_ACCESS_LINE: u32 = 200;

pub(super) fn parse<'a>(entry: &ErrorLogEntry<'a>, kong: KongVersion) -> Option<LuaError<'a>> {
    let message = entry.parse_kong_log()?;
    match message.file {
        "init.lua" => parse_access_error(message.text)
            .filter(|error| was_caught_by_kong(error.text, message.line, kong)),
        "plugins_iterator.lua" => parse_configure_error(message.text),
        _ => None,
    }
}

fn parse_access_error(message: &str) -> Option<LuaError<'_>> {
    let (plugin, text) = message.strip_prefix('[')?.split_once("] ")?;
    Some(LuaError {
        named_plugin: Some(plugin),
        text,
    })
}

fn parse_configure_error(message: &str) -> Option<LuaError<'_>> {
    let (plugin, text) = message
        .strip_prefix("failed to execute plugin '")?
        .split_once(":configure (")?;
    Some(LuaError {
        named_plugin: Some(plugin),
        text: text.trim_end().strip_suffix(')').unwrap_or(text),
    })
}

/// Whether `error` is one that a plugin raised and Kong caught, rather than text that the plugin
/// logged. `line` is the line of `init.lua` that the entry names.
fn was_caught_by_kong(error: &str, line: u32, kong: KongVersion) -> bool {
    if let Some(known_lines) = InitLines::of(kong) {
        if line == known_lines.logs_error {
            return true;
        }
        if known_lines.calls_plugins.contains(&line) {
            return false;
        }
    }

    // Other builds of Kong have other line numbers.
    line >= EARLIEST_ACCESS_LINE && looks_like_access_error(error)
}

fn looks_like_access_error(error: &str) -> bool {
    // nginx appends these words in the phases after `access`, in which Kong catches no errors.
    let is_later_phase = [" while logging request", " from upstream", " to client"]
        .iter()
        .any(|ending| error.ends_with(ending));
    let begins_with_file_and_line = parse_position(error).is_some();
    begins_with_file_and_line && !is_later_phase
}
