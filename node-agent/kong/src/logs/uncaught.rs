//! Recognises the uncaught Lua errors of plugins in Kong's error log.
//!
//! Such an error is logged in one of two ways. In `access` and `configure`, Kong catches it and
//! names the plugin. Elsewhere, OpenResty aborts the phase or timer, and the plugin follows from
//! the stack.
//!
//! Clients choose parts of an entry, and plugins log what they like. So every pattern is anchored
//! at the beginning of the entry, and a plugin is named only by Kong's own prefix, by the position
//! (`FILE:LINE:`) before Lua's message, or by a stack frame. These are examples of the two ways:
//!
//! ```text
//! [kong] init.lua:406 [my-auth] /…/kong/plugins/my-auth/handler.lua:2: boom
//! failed to run log_by_lua*: /…/kong/plugins/my-auth/handler.lua:2: boom
//! ```
#![deny(clippy::disallowed_methods)]

mod caught;

use kctl_conf_editor::dialect::KongVersion;
use kctl_kong_config::secret::KongText;
use kctl_protocol::traffic::SCRUBBED;
use kctl_reconcile::gateway::UncaughtError;
use kctl_reconcile::traffic::tally::encode_pattern;
use kctl_router::matching::url::split_target;

use super::entry::{ErrorLogEntry, LogLevel, LuaMessage, first_line};
use crate::secrets::{self, IN_ERROR_LOG, Reading, to_line};

/// Longest text of an error, in characters.
const MAX_CHARS: usize = 200;
/// Shorter parts of a request are too likely to be ordinary words of a message.
const MIN_SCRUBBED_BYTES: usize = 3;
const PLUGINS_DIR: &str = "kong/plugins/";
/// How a message of Kong 3's timer library begins.
const TIMER_PREFIX: &str = "[lua] job.lua:";
/// An error with this name counts for every watched plugin, because any may have caused it.
const UNKNOWN_PLUGIN: &str = "";
const UNKNOWN_FILE_AND_LINE: (&str, u32) = ("", 0);

/// A Lua error, without the words that Kong or OpenResty put before it.
struct LuaError<'a> {
    /// The plugin that Kong names. OpenResty names none.
    named_plugin: Option<&'a str>,
    /// `FILE:LINE: MESSAGE`, and perhaps a stack trace below it.
    text: &'a str,
}

/// An error or a message of a plugin, before it is masked.
#[derive(Clone, Debug)]
pub struct RawError {
    /// The process, plugin, file and line. Its `message` is empty.
    pub place: UncaughtError,
    pub text: KongText,
    /// The request's target and host.
    request: [KongText; 2],
}

impl RawError {
    fn new(entry: &ErrorLogEntry<'_>, plugin: &str, (file, line): (&str, u32), text: &str) -> Self {
        // The target is the second word of `GET /path?key=value HTTP/1.1`.
        let target = entry
            .field("request")
            .and_then(|line| line.split(' ').nth(1));
        let place = UncaughtError {
            pid: entry.pid,
            plugin: to_line(plugin, MAX_CHARS),
            file: to_line(file, MAX_CHARS),
            line,
            message: String::new(),
            pattern: None,
        };
        Self {
            place,
            text: text.into(),
            request: [target, entry.field("host")].map(|part| part.unwrap_or_default().into()),
        }
    }

    /// The error as it may leave the node. `reading` tells how completely the agent has read Kong's
    /// values; without it, no free text remains.
    pub fn mask(&self, reading: Option<&Reading>) -> UncaughtError {
        let plugin = &self.place.plugin;
        let message = secrets::mask_words_of(plugin, &self.text, reading, IN_ERROR_LOG);
        let known = secrets::mask_known_values(plugin, &self.text);
        UncaughtError {
            message: self.scrub_request(message),
            pattern: Some(encode_pattern(&self.scrub_request(known))),
            ..self.place.clone()
        }
    }

    /// Removes the request's path, query and host.
    fn scrub_request(&self, mut message: String) -> String {
        let [target, host] = self.request.each_ref().map(KongText::expose);
        let (path, query) = split_target(target);
        let values = query
            .split('&')
            .filter_map(|pair| Some(pair.split_once('=')?.1));
        for data in [target, path, query]
            .into_iter()
            .chain(values)
            .chain([host])
        {
            let decoded = percent_encoding::percent_decode_str(data).decode_utf8_lossy();
            if decoded.len() >= MIN_SCRUBBED_BYTES {
                message = message.replace(data, SCRUBBED).replace(&*decoded, SCRUBBED);
            }
        }
        to_line(&message, MAX_CHARS).trim().to_owned()
    }
}

/// A Lua file of a plugin, with its path below a directory on Kong's Lua path.
#[derive(Clone, Debug)]
pub struct Module {
    pub plugin: String,
    pub path: String,
}

impl Module {
    /// Whether `path` is this file below some Lua root, or its end as Lua shortens it (`...`).
    fn is_logged_as(&self, path: &str) -> bool {
        if let Some(root) = path.strip_suffix(&self.path)
            && root.ends_with('/')
        {
            return true;
        }
        path.strip_prefix("...")
            .is_some_and(|end| self.path.ends_with(end))
    }
}

/// The warning or error that a plugin logged with `kong.log`, if the entry is one. Traffic samples
/// list these apart from uncaught errors, but with the same fields.
pub fn parse_plugin_log(entry: &ErrorLogEntry<'_>) -> Option<RawError> {
    if entry.level < LogLevel::Warn {
        return None;
    }
    let LuaMessage {
        file, line, text, ..
    } = entry.parse_kong_log()?;
    let (plugin, text) = text.strip_prefix('[')?.split_once("] ")?;
    Some(RawError::new(entry, plugin, (file, line), first_line(text)))
}

/// The error in a log entry, if it is an uncaught one of a plugin. `modules` are needed for files
/// outside a plugin's directory, and for long paths, of which Lua logs only the end.
pub fn parse(entry: &ErrorLogEntry<'_>, kong: KongVersion, modules: &[Module]) -> Option<RawError> {
    if entry.level != LogLevel::Error {
        return None;
    }
    let error = match caught::parse(entry, kong) {
        Some(error) => error,
        None => LuaError {
            named_plugin: None,
            text: parse_abort(entry.message)?,
        },
    };
    let headline = first_line(error.text);
    let raised_at = parse_position(headline);
    // Kong's own error about a plugin server is no fault in a plugin's code.
    if raised_at.is_some_and(|at| at.path.contains("/runloop/plugin_servers/")) {
        return None;
    }

    let frames = plugin_frames(error.text, error.named_plugin, modules);
    let plugin = error
        .named_plugin
        .or_else(|| infer_plugin(entry, &frames))?;
    let place = choose_file_and_line(plugin, &frames, raised_at);
    let text = raised_at.map_or(headline, |at| at.rest);
    Some(RawError::new(entry, plugin, place, text))
}

/// The plugin to blame if Kong names none. `None` if the error is not a plugin's.
fn infer_plugin<'a>(entry: &ErrorLogEntry<'_>, frames: &[PluginFrame<'a>]) -> Option<&'a str> {
    // Plugins call each other's modules. Blame the one that Kong has called.
    if let Some(outermost) = frames.last() {
        return Some(outermost.plugin);
    }
    // A timer's entry has no stack, so any plugin may have caused it.
    let is_from_timer = entry.message.starts_with(TIMER_PREFIX);
    is_from_timer.then_some(UNKNOWN_PLUGIN)
}

/// Points to the innermost frame of `plugin`, or else to the library that raised the error.
fn choose_file_and_line<'a>(
    plugin: &str,
    frames: &[PluginFrame<'a>],
    raised_at: Option<Position<'a>>,
) -> (&'a str, u32) {
    if let Some(frame) = frames.iter().find(|frame| frame.plugin == plugin) {
        return (frame.file, frame.line);
    }
    match raised_at {
        Some(position) => (strip_lua_root(position.path), position.line),
        None => UNKNOWN_FILE_AND_LINE,
    }
}

/// A stack frame in a file of a plugin.
struct PluginFrame<'a> {
    plugin: &'a str,
    file: &'a str,
    line: u32,
}

/// The position of `error` and the frames of its stack, as far as they are in plugins; innermost
/// first.
fn plugin_frames<'a>(
    error: &'a str,
    named_plugin: Option<&str>,
    modules: &'a [Module],
) -> Vec<PluginFrame<'a>> {
    let stack = error
        .rsplit_once("\nstack traceback:")
        .map_or("", |(_, stack)| stack);
    let stack_lines = stack.lines().filter_map(|line| line.strip_prefix('\t'));
    std::iter::once(first_line(error))
        .chain(stack_lines)
        .filter_map(|text| {
            let Position { path, line, .. } = parse_position(text)?;
            let (plugin, file) = find_owner(path, named_plugin, modules)?;
            Some(PluginFrame { plugin, file, line })
        })
        .collect()
}

/// The error that ended a phase, a timer or a thread:
///
/// ```text
/// failed to run log_by_lua*: ERROR
/// [lua] job.lua:LINE: FUNCTION(): [timer-ng] failed to run timer NAME: ERROR
/// lua entry thread aborted: runtime error: ERROR
/// ```
fn parse_abort(text: &str) -> Option<&str> {
    if let Some(rest) = text.strip_prefix("failed to run ") {
        return rest.split_once("_by_lua*: ").map(|(_, error)| error);
    }
    if let Some(rest) = text.strip_prefix(TIMER_PREFIX) {
        let (_, timer) = rest.split_once("(): [timer-ng] failed to run timer ")?;
        return timer.split_once(": ").map(|(_, error)| error);
    }
    let rest = ["lua entry thread aborted: ", "lua user thread aborted: "]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))?;
    rest.split_once(": ").map(|(_, error)| error)
}

#[derive(Clone, Copy)]
struct Position<'a> {
    path: &'a str,
    line: u32,
    rest: &'a str,
}

/// Splits `path.lua:12: rest`.
fn parse_position(text: &str) -> Option<Position<'_>> {
    let (path, rest) = text.split_once(':')?;
    let (line, rest) = rest.split_once(':')?;
    // A sentence may end with a file name too, as in `cannot load x.lua`.
    let is_sentence = path.contains(' ') && !path.starts_with(['/', '.']);
    if is_sentence || !path.ends_with(".lua") {
        return None;
    }
    Some(Position {
        path,
        line: line.parse().ok()?,
        rest: rest.trim_start(),
    })
}

/// The plugin that has this file, and the file's path below its Lua root. Of several,
/// `named_plugin` wins.
fn find_owner<'a>(
    path: &'a str,
    named_plugin: Option<&str>,
    modules: &'a [Module],
) -> Option<(&'a str, &'a str)> {
    if let Some(start) = path.rfind(PLUGINS_DIR) {
        // For example, `kong/plugins/my-auth/handler.lua`.
        let file = &path[start..];
        let (plugin, _) = file.strip_prefix(PLUGINS_DIR)?.split_once('/')?;
        return Some((plugin, file));
    }

    let candidates: Vec<&Module> = modules
        .iter()
        .filter(|module| module.is_logged_as(path))
        .collect();
    let of_named_plugin = candidates
        .iter()
        .find(|module| Some(module.plugin.as_str()) == named_plugin);
    let module = of_named_plugin.or(candidates.first()).copied()?;
    Some((&module.plugin, &module.path))
}

/// The path of a library without its Lua root, which differs between nodes:
/// `/usr/share/lua/resty/http.lua` gives `resty/http.lua`.
fn strip_lua_root(path: &str) -> &str {
    ["/kong/", "/resty/"]
        .iter()
        .find_map(|top| path.rfind(top))
        .map_or(path, |slash| &path[slash + 1..])
}

#[cfg(test)]
mod tests;
