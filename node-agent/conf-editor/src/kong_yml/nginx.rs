//! Reads and edits `lua_package_path` in the nginx configuration that a kong.yml carries as a block
//! of text.
//!
//! kctl's entries in that path lead to the *link directory*, from which Kong loads kctl's plugins.

use std::ops::Range;
use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::ManagedLuaPath;

const DIRECTIVE: &str = "lua_package_path";

/// Places of the quoted values of all `lua_package_path` directives.
fn find_values(text: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut at = 0;
    for line in text.split_inclusive('\n') {
        if let Some(value) = find_value_in_line(line) {
            ranges.push(at + value.start..at + value.end);
        }
        at += line.len();
    }
    ranges
}

/// The range of `VALUE` in a line `lua_package_path 'VALUE';`.
fn find_value_in_line(line: &str) -> Option<Range<usize>> {
    let argument = line
        .trim_start()
        .strip_prefix(DIRECTIVE)?
        .strip_prefix([' ', '\t'])?
        .trim_start();
    let quote = argument
        .chars()
        .next()
        .filter(|c| matches!(c, '\'' | '"'))?;
    let (value, rest) = argument[1..].split_once(quote)?;

    // The value begins after the opening quote.
    let start = line.len() - argument.len() + 1;
    rest.trim_start()
        .starts_with(';')
        .then_some(start..start + value.len())
}

/// The path of an nginx configuration, if it has exactly one.
pub fn lua_path(nginx: &str) -> Option<String> {
    match find_values(nginx).as_slice() {
        [one] => Some(nginx[one.clone()].to_owned()),
        _ => None,
    }
}

/// The nginx configuration without the values of `lua_package_path`, to compare the rest.
pub fn without_lua_path(nginx: &str) -> String {
    let mut text = nginx.to_owned();
    for range in find_values(nginx).into_iter().rev() {
        text.replace_range(range, "");
    }
    text
}

/// Returns the whole file with kctl's entries for `link_dir` first in the path. With `None`, it
/// removes kctl's entries.
///
/// # Errors
/// `LUA_PATH_NOT_FOUND`, `LUA_DIR_UNUSABLE`.
pub fn edit(
    text: &str,
    link_dir: Option<&Path>,
    managed_path: &ManagedLuaPath,
) -> Result<String, Failure> {
    let ranges = find_values(text);
    let [range] = ranges.as_slice() else {
        // Only a single directive can be edited. That does not matter if there is nothing to do.
        let has_old_entries = ranges
            .iter()
            .any(|range| managed_path.link_dir_in(&text[range.clone()]).is_some());
        if link_dir.is_none() && !has_old_entries {
            return Ok(text.to_owned());
        }
        let message = format!(
            "the file's `nginx` block has {} lines `{DIRECTIVE} '…';`; \
             write exactly one, with the value `;;` if you need no other path",
            ranges.len()
        );
        return Err(Failure::new(Code::LUA_PATH_NOT_FOUND, message));
    };
    let old = &text[range.clone()];
    if managed_path.link_dir_in(old).as_deref() == link_dir {
        return Ok(text.to_owned());
    }
    let entries = link_dir
        .map(|directory| managed_path.entries(directory))
        .transpose()?
        .unwrap_or_default();
    Ok(format!(
        "{}{entries}{}{}",
        &text[..range.start],
        managed_path.strip_from(old),
        &text[range.end..]
    ))
}
