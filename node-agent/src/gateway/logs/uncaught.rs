//! Recognises the uncaught Lua errors of plugins in Kong's error log.
//!
//! Clients choose parts of an entry, and plugins log what they like. So every pattern is anchored at the beginning of
//! the entry, and a plugin is named only by Kong's own prefix, by the position before Lua's words, or by a stack frame.
#![deny(clippy::disallowed_methods)]

use kctl_conf_editor::dialect::KongVersion;
use kctl_shared::traffic::SCRUBBED;

use super::entry::{Entry, Level, LuaMessage, first_line};

/// Longest text of an error, in characters.
const MAX_WORDS: usize = 200;
/// Shorter parts of a request are too likely to be ordinary words of a message.
const SHORTEST_DATA: usize = 3;
const PLUGINS: &str = "kong/plugins/";
const TIMER: &str = "[lua] job.lua:";

/// Lines of `kong/init.lua` by version: the one that logs an error of the access phase, and those that call plugins in
/// the other phases.
const LINES: [((u16, u16), u32, [u32; 2]); 11] = [
    ((2, 8), 297, [316, 326]),
    ((3, 0), 290, [322, 341]),
    ((3, 1), 333, [292, 374]),
    ((3, 2), 354, [313, 395]),
    ((3, 3), 359, [318, 400]),
    ((3, 4), 363, [322, 404]),
    ((3, 5), 405, [340, 461]),
    ((3, 6), 405, [340, 461]),
    ((3, 7), 409, [344, 465]),
    ((3, 8), 409, [344, 465]),
    ((3, 9), 406, [341, 462]),
];
/// In other builds of Kong the line for errors is unknown, but not before this one. A plugin's own `init.lua` is rarely as long.
const EARLIEST_ACCESS_LINE: u32 = 200;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncaughtError {
    /// The process that logged it.
    pub pid: i32,
    /// Empty for a timer of Kong 3 that fails outside the files of any plugin: its entry has no stack.
    pub plugin: String,
    /// Empty if Lua named no file.
    pub file: String,
    pub line: u32,
    pub words: String,
}

/// A Lua file of a plugin, with its path below a Lua root.
#[derive(Clone, Debug)]
pub struct Module {
    pub plugin: String,
    pub path: String,
}

/// The warning or error that a plugin logged with `kong.log`, if the entry is one.
pub fn logged(entry: &Entry<'_>) -> Option<UncaughtError> {
    if entry.level < Level::Warn {
        return None;
    }
    let LuaMessage {
        file, line, words, ..
    } = entry.of_kong_log()?;
    let (plugin, words) = words.strip_prefix('[')?.split_once("] ")?;
    let words = scrub(first_line(words), entry);
    Some(UncaughtError {
        pid: entry.pid,
        plugin: printable(plugin),
        file: printable(file),
        line,
        words,
    })
}

/// The error in a log entry, if it is an uncaught one of a plugin. `modules` are needed for files outside a plugin's
/// directory, and for long paths, of which Lua logs only the end.
pub fn parse(entry: &Entry<'_>, kong: KongVersion, modules: &[Module]) -> Option<UncaughtError> {
    if entry.level != Level::Error {
        return None;
    }
    let text = entry.message;

    let (named, error) = match caught_by_kong(entry, kong) {
        Some((plugin, error)) => (Some(plugin), error),
        None => (None, aborted(text)?),
    };
    let first = first_line(error);
    let raised = position(first);
    // Kong's own error about a plugin server is no fault in a plugin's code.
    if raised.is_some_and(|at| at.path.contains("/runloop/plugin_servers/")) {
        return None;
    }
    let stack = error
        .rsplit_once("\nstack traceback:")
        .map_or("", |(_, stack)| stack);
    let frames = || {
        raised.into_iter().chain(
            stack
                .lines()
                .filter_map(|l| position(l.strip_prefix('\t')?)),
        )
    };

    // Plugins call each other's modules. Kong called the outermost one.
    let owned =
        || frames().filter_map(|frame| Some((owner(frame.path, named, modules)?, frame.line)));
    let outermost = || owned().next_back().map(|((plugin, _), _)| plugin);
    let plugin = named
        .or_else(outermost)
        .or(text.starts_with(TIMER).then_some(""))?;
    let own = owned()
        .find(|((owner, _), _)| *owner == plugin)
        .map(|((_, file), line)| (file, line));
    let (file, line) = own
        .or(raised.map(|at| (library(at.path), at.line)))
        .unwrap_or_default();

    let words = scrub(raised.map_or(first, |at| at.rest), entry);
    Some(UncaughtError {
        pid: entry.pid,
        plugin: plugin.into(),
        file: printable(file),
        line,
        words,
    })
}

/// Plugin and error of the phases that Kong guards itself: `access` and `configure`.
fn caught_by_kong<'a>(entry: &Entry<'a>, kong: KongVersion) -> Option<(&'a str, &'a str)> {
    let LuaMessage {
        file,
        line,
        words: text,
        ..
    } = entry.of_kong_log()?;
    if file == "plugins_iterator.lua" {
        let (plugin, error) = text
            .strip_prefix("failed to execute plugin '")?
            .split_once(":configure (")?;
        return Some((plugin, error.trim_end().strip_suffix(')').unwrap_or(error)));
    }

    // `return kong.log.err(…)` is logged with the line of `init.lua` that called the plugin.
    let (plugin, error) = text
        .strip_prefix('[')
        .filter(|_| file == "init.lua")?
        .split_once("] ")?;
    let is_later_phase = [" while logging request", " from upstream", " to client"]
        .iter()
        .any(|w| error.ends_with(w));
    let looks_thrown = line >= EARLIEST_ACCESS_LINE && position(error).is_some() && !is_later_phase;
    let is_thrown = match LINES.iter().find(|(version, ..)| *version == kong.line()) {
        Some((_, logs, calls)) => line == *logs || (looks_thrown && !calls.contains(&line)),
        None => looks_thrown,
    };
    is_thrown.then_some((plugin, error))
}

/// The error that ended a phase, a thread or a timer.
fn aborted(text: &str) -> Option<&str> {
    if let Some(rest) = text.strip_prefix("failed to run ") {
        return rest.split_once("_by_lua*: ").map(|(_, error)| error);
    }
    if let Some(rest) = text.strip_prefix(TIMER) {
        let (_, timer) = rest.split_once("(): [timer-ng] failed to run timer ")?;
        return timer.split_once(": ").map(|(_, error)| error);
    }
    let rest = ["lua entry thread aborted: ", "lua user thread aborted: "]
        .iter()
        .find_map(|p| text.strip_prefix(p))?;
    rest.split_once(": ").map(|(_, error)| error)
}

#[derive(Clone, Copy)]
struct Position<'a> {
    path: &'a str,
    line: u32,
    rest: &'a str,
}

/// Splits `path.lua:12: rest`.
fn position(text: &str) -> Option<Position<'_>> {
    let (path, rest) = text.split_once(':')?;
    let (line, rest) = rest.split_once(':')?;
    let is_path = path.ends_with(".lua") && (path.starts_with(['/', '.']) || !path.contains(' '));
    is_path.then_some(Position {
        path,
        line: line.parse().ok()?,
        rest: rest.trim_start(),
    })
}

/// The plugin that has this file, and the file's path below its Lua root. Of several, `named` wins.
fn owner<'a>(
    path: &'a str,
    named: Option<&str>,
    modules: &'a [Module],
) -> Option<(&'a str, &'a str)> {
    if let Some(at) = path.rfind(PLUGINS) {
        return Some((path[at + PLUGINS.len()..].split_once('/')?.0, &path[at..]));
    }
    let is_it = |module: &&Module| {
        path.strip_suffix(&module.path)
            .is_some_and(|root| root.ends_with('/'))
            || path
                .strip_prefix("...")
                .is_some_and(|end| module.path.ends_with(end))
    };
    let module = modules
        .iter()
        .filter(is_it)
        .min_by_key(|module| Some(&*module.plugin) != named)?;
    Some((&module.plugin, &module.path))
}

/// The path of a library without its Lua root, which differs between nodes.
fn library(path: &str) -> &str {
    ["/kong/", "/resty/"]
        .iter()
        .find_map(|top| path.rfind(top))
        .map_or(path, |at| &path[at + 1..])
}

/// Removes the parts of the request that the entry reveals: path, query and host.
fn scrub(words: &str, entry: &Entry<'_>) -> String {
    let target = entry
        .field("request")
        .and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let values = query
        .split('&')
        .filter_map(|pair| Some(pair.split_once('=')?.1));

    let mut words = words.to_owned();
    for data in [target, path, query]
        .into_iter()
        .chain(values)
        .chain(entry.field("host"))
    {
        let decoded = percent_encoding::percent_decode_str(data).decode_utf8_lossy();
        if decoded.len() >= SHORTEST_DATA {
            words = words.replace(data, SCRUBBED).replace(&*decoded, SCRUBBED);
        }
    }
    printable(words.trim())
}

fn printable(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MAX_WORDS)
        .collect()
}

#[cfg(test)]
mod tests;
