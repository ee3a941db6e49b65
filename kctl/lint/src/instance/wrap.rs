//! Sets a handler's PRIORITY or a schema's name, for `--priority` and `--as`. The latter makes an
//! *instance*: a copy of the original plugin under another name.
//!
//! A module may build its table in any way. So its whole source becomes a function, and the code
//! after it changes the result:
//!
//! ```lua
//! local as_written = function(...) ORIGINAL SOURCE
//! end
//! local handler = as_written(...)
//! handler.PRIORITY = 900
//! return handler
//! ```
//!
//! Do not change the texts below. They are part of the digests of releases, and kctl recognises
//! the wrappers of installed instances by them.

use kctl_protocol::name::PluginName;

use super::InstanceEdits;

/// Goes on the first line of the source, so that line numbers stay.
const HEAD: &str = "local as_written = function(...) ";
const BEFORE_PRIORITY: &str = "\nend\n\n-- Added by kctl for --priority.\n\
    local handler = as_written(...)\n\
    handler.PRIORITY = ";
const AFTER_PRIORITY: &str = "\nreturn handler\n";
/// This Lua code copies the table, which may belong to a module that other plugins use too.
const BEFORE_NAME: &str = "\nend\n\n-- Added by kctl for --as.\n\
    local schema = {}\n\
    for key, value in pairs(as_written(...)) do schema[key] = value end\n\
    schema.name = \"";
const AFTER_NAME: &str = "\"\nreturn schema\n";
const BEFORE_ORIGINAL_NAME: &str = "\n-- Added by kctl for --as: this is an instance of ";

/// Adds to a handler's source a comment with the original plugin, and the code that sets PRIORITY.
pub(super) fn wrap_handler(source: &[u8], changes: &InstanceEdits) -> Vec<u8> {
    let note = changes
        .original
        .as_ref()
        .map(|name| format!("{BEFORE_ORIGINAL_NAME}{name}\n"))
        .unwrap_or_default();
    let source = [source, note.as_bytes()].concat();
    match changes.priority {
        Some(priority) => add_wrapper(
            &source,
            &format!("{BEFORE_PRIORITY}{priority}{AFTER_PRIORITY}"),
        ),
        None => source,
    }
}

/// The reverse of [`wrap_handler`]: returns the source as written, and the changes.
pub(super) fn unwrap_handler(source: &[u8]) -> (Vec<u8>, InstanceEdits) {
    let (source, priority) = match strip_wrapper(source, BEFORE_PRIORITY, AFTER_PRIORITY) {
        Some((inner, priority)) => (inner, Some(priority)),
        None => (source.to_vec(), None),
    };
    let (source, original) =
        match split_off_last_value::<String>(&source, BEFORE_ORIGINAL_NAME, "\n") {
            Some((rest, name)) if PluginName::parse_original(&name).is_ok() => {
                (rest.to_vec(), Some(name))
            }
            _ => (source, None),
        };
    (source, InstanceEdits { original, priority })
}

pub(super) fn wrap_schema(source: &[u8], name: &PluginName) -> Vec<u8> {
    add_wrapper(source, &format!("{BEFORE_NAME}{name}{AFTER_NAME}"))
}

/// The source without what [`wrap_schema`] added.
pub(super) fn unwrap_schema(source: &[u8]) -> Vec<u8> {
    strip_wrapper::<PluginName>(source, BEFORE_NAME, AFTER_NAME)
        .map_or_else(|| source.to_vec(), |(inner, _)| inner)
}

fn add_wrapper(source: &[u8], tail: &str) -> Vec<u8> {
    let (before, code) = source.split_at(start_of_code(source));
    [before, HEAD.as_bytes(), code, tail.as_bytes()].concat()
}

/// The reverse of [`add_wrapper`]. Also returns the value between `open` and `close` in the tail.
fn strip_wrapper<T: std::str::FromStr>(
    source: &[u8],
    open: &str,
    close: &str,
) -> Option<(Vec<u8>, T)> {
    let (source, value) = split_off_last_value(source, open, close)?;
    let (before, code) = source.split_at(start_of_code(source));
    Some((
        [before, code.strip_prefix(HEAD.as_bytes())?].concat(),
        value,
    ))
}

/// Splits a source that ends with `open`, a value and `close`.
fn split_off_last_value<'s, T: std::str::FromStr>(
    source: &'s [u8],
    open: &str,
    close: &str,
) -> Option<(&'s [u8], T)> {
    let source = source.strip_suffix(close.as_bytes())?;
    let at = source
        .windows(open.len())
        .rposition(|window| window == open.as_bytes())?;
    let value = std::str::from_utf8(&source[at + open.len()..])
        .ok()?
        .parse()
        .ok()?;
    Some((&source[..at], value))
}

/// Lua skips a byte order mark and a line with `#`, but only at the very start.
fn start_of_code(source: &[u8]) -> usize {
    let code = source.strip_prefix("\u{feff}".as_bytes()).unwrap_or(source);
    let mark_length = source.len() - code.len();
    if code.starts_with(b"#")
        && let Some(line_end) = code.iter().position(|byte| *byte == b'\n')
    {
        return mark_length + line_end + 1;
    }
    mark_length
}
