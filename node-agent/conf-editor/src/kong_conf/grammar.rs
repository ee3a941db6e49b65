//! Parses kong.conf as Kong's own reader (Penlight's `config.read`, `smart = false`) does. Keeps
//! the place of every byte, so that an edit changes exactly the bytes that it should.
//!
//! [`parse`] first groups the file into logical [`ConfLine`]s, and then reads each one as a section
//! header or as an [`Entry`], `key = value`. A line that ends with `\` continues in the next one;
//! the *joined* line is the text of both as one.
//!
//! A simpler parser would get these rules wrong:
//!
//! - Comment lines and blank lines do not end a continuation.
//! - An unfinished continuation at the end of the file is lost.
//! - After a section header, keys are no longer at the top level.
//! - `#` ends a value, even in quotes. Only some versions of Kong let a backslash escape it.
//! - The last of several equal keys wins.
//! - A value that looks like a number becomes one.

mod documentation;
mod line;
mod value;

use std::collections::BTreeMap;
use std::ops::Range;

use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

pub(super) use documentation::after_comment;
pub(super) use line::{ConfLine, lines};
pub(super) use value::{comment_start, escape, unescape};

use super::Comments;

/// Lua's `%s`: Rust's ASCII whitespace and the vertical tab.
pub(super) fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | 0x0b | 0x0c | b'\r')
}

/// The range of `bytes` without the whitespace around it.
pub(super) fn trim(bytes: &[u8]) -> Range<usize> {
    let start = bytes
        .iter()
        .position(|b| !is_space(*b))
        .unwrap_or(bytes.len());
    let end = bytes
        .iter()
        .rposition(|b| !is_space(*b))
        .map_or(start, |i| i + 1);
    start..end
}

/// `bytes` without the whitespace around it.
fn trimmed(bytes: &[u8]) -> &[u8] {
    &bytes[trim(bytes)]
}

/// A `key = value` line at the top level.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub key: String,
    /// As Kong reads it, escapes resolved.
    pub value: Vec<u8>,
    /// The range of the value in the joined line, without blanks around it and without a comment.
    pub value_range: Range<usize>,
    pub line: ConfLine,
    /// Kong reads something other than the written text (a number, a list, half a name before a
    /// `#`).
    pub is_converted_by_kong: bool,
}

#[derive(Clone, Debug)]
pub(super) struct ParsedConf {
    pub entries: Vec<Entry>,
    /// The indexes into `entries` for each key.
    pub indexes_by_key: BTreeMap<String, Vec<usize>>,
    /// Names of sections: they replace a key of the same name.
    pub sections: Vec<String>,
    /// Where a new top-level line can be put; `None`: at the end of the file.
    pub insert_before: Option<usize>,
}

/// Parses a whole file. `comments` is this Kong's rule for a `#` after a value.
pub(super) fn parse(text: &[u8], comments: Comments) -> Result<ParsedConf, Failure> {
    let (lines, unfinished_at) = lines(text);
    let mut parsed = ParsedConf {
        entries: Vec::new(),
        indexes_by_key: BTreeMap::new(),
        sections: Vec::new(),
        insert_before: None,
    };
    for line in lines {
        let joined = line.joined(text);
        if joined.starts_with(b"[") {
            let name = section_name(&joined).ok_or_else(|| {
                let number = line.numbers.start;
                let message = format!(
                    "line {number} begins with `[` but names no section; Kong cannot read the file"
                );
                Failure::new(Code::CONF_UNPARSABLE, message)
            })?;
            parsed.insert_before.get_or_insert(line.span.start);
            parsed.sections.push(name);
        } else if parsed.sections.is_empty()
            && let Some(entry) = parse_entry(line, &joined, comments)
        {
            // No section has begun yet, so this entry is at the top level.
            let indexes = parsed.indexes_by_key.entry(entry.key.clone()).or_default();
            indexes.push(parsed.entries.len());
            parsed.entries.push(entry);
        }
    }

    // A new line must come before the first section, and must not complete a continuation.
    parsed.insert_before = parsed.insert_before.or(unfinished_at);
    Ok(parsed)
}

/// The text in the first pair of brackets that is not empty, which Penlight takes as the name.
fn section_name(joined: &[u8]) -> Option<String> {
    let mut from = 0;
    while let Some(open) = joined[from..].iter().position(|b| *b == b'[') {
        let start = from + open + 1;
        let len = joined[start..].iter().position(|b| *b == b']')?;
        if len > 0 {
            return Some(normalize_key(&joined[start..start + len]));
        }
        from = start;
    }
    None
}

/// Normalizes a key or a section's name as Penlight does: all but letters and digits become `_`.
fn normalize_key(bytes: &[u8]) -> String {
    bytes
        .iter()
        .map(|b| {
            if b.is_ascii_alphanumeric() {
                char::from(*b)
            } else {
                '_'
            }
        })
        .collect()
}

/// The range of the value in the joined line, without its comment and the blanks around it. An
/// empty value is located right after the `=`.
fn locate_value(joined: &[u8], after_equals: usize, comments: Comments) -> Range<usize> {
    let rest = &joined[after_equals..];
    let with_comment = trimmed(rest);
    let value = match comment_start(with_comment, comments) {
        Some(comment) => trimmed(&with_comment[..comment]),
        None => with_comment,
    };
    if value.is_empty() {
        return after_equals..after_equals;
    }
    let leading_blanks = trim(rest).start;
    let start = after_equals + leading_blanks;
    start..start + value.len()
}

/// Parses `key = value # comment`; `None` for a line without `=`, which Kong ignores.
fn parse_entry(line: ConfLine, joined: &[u8], comments: Comments) -> Option<Entry> {
    let equals = joined.iter().position(|b| *b == b'=')?;
    let key = normalize_key(trimmed(&joined[..equals]));

    let after_equals = equals + 1;
    let with_comment = trimmed(&joined[after_equals..]);
    let is_converted_by_kong = value::is_converted_by_kong(with_comment, comments);
    let value_range = locate_value(joined, after_equals, comments);

    let value = match comments {
        // These versions of Kong read `\#` as `#`.
        Comments::Unescaped | Comments::WithCharacterBefore => {
            unescape(&joined[value_range.clone()])
        }
        // These versions have no escape for `#`.
        Comments::First | Comments::FirstButNotInLists => joined[value_range.clone()].to_vec(),
    };
    Some(Entry {
        key,
        value,
        value_range,
        line,
        is_converted_by_kong,
    })
}
