//! Parses kong.conf as Kong's own reader (Penlight's `config.read`, `smart = false`) does. Keeps
//! the place of every byte, so that an edit changes exactly the bytes that it should.
//!
//! [`parse`] first groups the file into logical [`Line`]s, and then reads each one as a section
//! header or as an [`Entry`], `key = value`. A line that ends with `\` continues in the next one:
//!
//! ```text
//! plugins = bundled,\     first piece
//! # a comment             skipped
//! my-auth                 second piece
//! ```
//!
//! These *pieces* form the *joined* line `plugins = bundled,my-auth`. Editors compute positions in
//! the joined line, and [`Line`] maps them back to positions in the file.
//!
//! A simpler parser would get these rules wrong:
//!
//! - Comment lines and blank lines do not end a continuation.
//! - An unfinished continuation at the end of the file is lost.
//! - After a section header, keys are no longer at the top level.
//! - `#` ends a value, unless a backslash stands right before it. Quotes mean nothing.
//! - The last of several equal keys wins.
//! - A value that looks like a number becomes one.

use std::ops::Range;

use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;

use super::Comments;

/// Kong passes this to Penlight as the delimiter of lists, so a value with it becomes a list.
const LIST_DELIMITER: &[u8] = b"_blank_";
/// A longer number may lose digits as a number of Lua.
const MAX_EXACT_DIGITS: usize = 15;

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

/// One line as the reader sees it, possibly joined from several lines of the file.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// The range of each piece in the file, without its `\` and newline.
    pieces: Vec<Range<usize>>,
    /// From the first byte of its first line to after the newline of its last one.
    pub span: Range<usize>,
    /// Numbers of those lines in the file, from 1.
    pub numbers: Range<usize>,
}

impl Line {
    /// Concatenates the pieces. `text` is the whole file.
    pub fn joined(&self, text: &[u8]) -> Vec<u8> {
        self.pieces
            .iter()
            .flat_map(|piece| &text[piece.clone()])
            .copied()
            .collect()
    }

    /// Maps a position in the joined line to one in the file. The end of the joined line maps to
    /// the end of the last piece.
    pub fn file_position(&self, mut index: usize) -> usize {
        for piece in &self.pieces {
            if index < piece.len() {
                return piece.start + index;
            }
            index -= piece.len();
        }
        self.pieces
            .last()
            .map_or(self.span.start, |piece| piece.end)
    }

    /// Maps a range of the joined line to the ranges of the file that must go to delete it.
    ///
    /// A `\` and newline inside the range go too. But if a comment or a blank line stands between
    /// two pieces, their ranges stay separate, so that it survives.
    pub fn file_ranges(&self, text: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        // Where the current piece begins in the joined line.
        let mut piece_start = 0;
        for piece in &self.pieces {
            // The part of `range` that is in this piece.
            let from = range.start.max(piece_start);
            let to = range.end.min(piece_start + piece.len());
            if from < to {
                let in_file = piece.start + (from - piece_start)..piece.start + (to - piece_start);
                match ranges.last_mut() {
                    Some(last) if is_continuation_break(&text[last.end..in_file.start]) => {
                        last.end = in_file.end
                    }
                    _ => ranges.push(in_file),
                }
            }
            piece_start += piece.len();
        }
        ranges
    }
}

/// Whether the text between two pieces is only `\`, whitespace and exactly one newline.
fn is_continuation_break(between: &[u8]) -> bool {
    let Some(rest) = between.strip_prefix(b"\\") else {
        return between.is_empty();
    };
    rest.iter().all(|b| is_space(*b)) && rest.iter().filter(|b| **b == b'\n').count() == 1
}

/// Groups the file into logical lines, without comments and blank lines. Also returns where an
/// unfinished continuation at the end of the file begins, if there is one.
pub(super) fn lines(text: &[u8]) -> (Vec<Line>, Option<usize>) {
    let mut lines = Vec::new();
    let mut unfinished: Option<Line> = None;
    let mut end = 0;
    for (number, raw) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
        let start = end;
        end += raw.len();
        let physical = raw.strip_suffix(b"\n").unwrap_or(raw);
        let content = trim(physical);
        let is_blank_or_comment =
            content.is_empty() || matches!(physical[content.start], b';' | b'#');
        if is_blank_or_comment {
            continue;
        }

        let mut line = unfinished.take().unwrap_or(Line {
            pieces: Vec::new(),
            span: start..start,
            numbers: number..number,
        });
        line.span.end = end;
        line.numbers.end = number + 1;
        if let Some(before_backslash) = physical[..content.end].strip_suffix(b"\\") {
            line.pieces.push(start..start + before_backslash.len());
            unfinished = Some(line);
        } else {
            line.pieces.push(start..start + physical.len());
            lines.push(line);
        }
    }
    (lines, unfinished.map(|line| line.span.start))
}

/// A `key = value` line at the top level.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub key: String,
    /// As Kong reads it, escapes resolved.
    pub value: Vec<u8>,
    /// The range of the value in the joined line, without blanks around it and without a comment.
    pub raw: Range<usize>,
    pub line: Line,
    /// Kong reads something other than the written text (a number, a list, half a name before a
    /// `#`).
    pub is_transformed: bool,
}

#[derive(Clone, Debug)]
pub(super) struct ParsedConf {
    pub entries: Vec<Entry>,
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
            parsed.entries.push(entry);
        }
    }

    // A new line must come before the first section, and must not complete a continuation.
    parsed.insert_before = parsed.insert_before.or(unfinished_at);
    Ok(parsed)
}

/// Finds the place for a new line below `#key = …` and the indented comments that explain it, as in
/// Kong's default file. Returns `None` if there is no such comment, or if that place is inside a
/// continued line or a section.
pub(super) fn after_comment(text: &[u8], key: &str) -> Option<usize> {
    let at = end_of_documentation(text, key)?;
    let (lines, unfinished_at) = lines(text);
    let mut earlier_lines = lines.iter().filter(|line| line.span.start < at);
    let is_in_continuation = unfinished_at.is_some_and(|start| start < at)
        || earlier_lines.clone().any(|line| at < line.span.end);
    let is_in_section = earlier_lines.any(|line| line.joined(text).starts_with(b"["));
    (!is_in_continuation && !is_in_section).then_some(at)
}

/// The start of the line after `#key = …` and the indented comments below it.
fn end_of_documentation(text: &[u8], key: &str) -> Option<usize> {
    let mut lines = text.split_inclusive(|byte| *byte == b'\n');
    let mut end = 0;
    loop {
        let line = lines.next()?;
        end += line.len();
        if is_commented_setting(line, key) {
            break;
        }
    }
    for comment in lines.take_while(|line| is_indented_comment(line)) {
        end += comment.len();
    }
    text[..end].ends_with(b"\n").then_some(end)
}

/// Whether `line` is `#key = …`.
fn is_commented_setting(line: &[u8], key: &str) -> bool {
    let Some(comment) = trimmed(line).strip_prefix(b"#") else {
        return false;
    };
    trimmed(comment)
        .strip_prefix(key.as_bytes())
        .is_some_and(|after_key| trimmed(after_key).starts_with(b"="))
}

fn is_indented_comment(line: &[u8]) -> bool {
    matches!(line.first(), Some(b' ' | b'\t')) && trimmed(line).starts_with(b"#")
}

/// The text in the first pair of brackets that is not empty.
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

/// Parses `key = value # comment`; `None` for a line without `=`, which Kong ignores.
fn parse_entry(line: Line, joined: &[u8], comments: Comments) -> Option<Entry> {
    let equals = joined.iter().position(|b| *b == b'=')?;
    let key = normalize_key(trimmed(&joined[..equals]));

    let value_start = equals + 1;
    let content = trim(&joined[value_start..]);
    let mut raw = value_start + content.start..value_start + content.end;
    let with_comment = &joined[raw.clone()];
    let is_transformed = has_list_delimiter(with_comment)
        || may_change_as_number(with_comment)
        || is_comment_misread(with_comment, comments);

    // Cut off the comment, and the blanks before it.
    if let Some(comment) = comment_start(with_comment, comments) {
        raw.end = raw.start + comment;
        while raw.end > raw.start && is_space(joined[raw.end - 1]) {
            raw.end -= 1;
        }
    }
    if raw.is_empty() {
        // An empty value is located right after the `=`.
        raw = value_start..value_start;
    }

    let value = match comments {
        Comments::Unescaped | Comments::WithCharacterBefore => unescape(&joined[raw.clone()]),
        // These versions have no escape for `#`.
        Comments::First | Comments::FirstButNotInLists => joined[raw.clone()].to_vec(),
    };
    Some(Entry {
        key,
        value,
        raw,
        line,
        is_transformed,
    })
}

/// The position at which Kong takes the rest of `value` for a comment. Depending on its version,
/// that is the first `#` or the first unescaped one, and some allow no comment after a list.
pub(super) fn comment_start(value: &[u8], comments: Comments) -> Option<usize> {
    let hashes = || (0..value.len()).filter(|i| value[*i] == b'#');
    match comments {
        Comments::Unescaped => hashes().find(|i| *i == 0 || value[i - 1] != b'\\'),
        // Kong 0.10.4 to 3.1 also drop the character before the `#`.
        Comments::WithCharacterBefore => hashes()
            .find(|i| *i > 0 && value[i - 1] != b'\\')
            .map(|i| i - 1),
        Comments::FirstButNotInLists if value.contains(&b',') => None,
        Comments::First | Comments::FirstButNotInLists => hashes().next(),
    }
}

/// Whether an older Kong reads something as a value that all other readers treat as a comment, or
/// the reverse.
fn is_comment_misread(value: &[u8], comments: Comments) -> bool {
    let Some(hash) = value.iter().position(|b| *b == b'#') else {
        return false;
    };
    let is_escaped = hash > 0 && value[hash - 1] == b'\\';

    match comments {
        Comments::Unescaped => false,
        // `# note` becomes a value, and `ab#c` becomes `a`.
        Comments::WithCharacterBefore => {
            let loses_character =
                comment_start(value, comments).is_some_and(|i| !is_space(value[i]));
            hash == 0 || loses_character
        }
        // `a\#b` ends at its `#`.
        Comments::First => is_escaped,
        // In addition, `a,b # note` keeps its comment.
        Comments::FirstButNotInLists => value.contains(&b',') || is_escaped,
    }
}

/// `\#` means `#`; nothing else is an escape.
pub(super) fn unescape(raw: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(raw.len());
    let mut rest = raw;
    while let Some((first, tail)) = rest.split_first() {
        if *first == b'\\' && tail.first() == Some(&b'#') {
            value.push(b'#');
            rest = &tail[1..];
        } else {
            value.push(*first);
            rest = tail;
        }
    }
    value
}

/// Writes each `#` as `\#`, so that it begins no comment.
pub(super) fn escape(value: &[u8]) -> Vec<u8> {
    let mut raw = Vec::with_capacity(value.len());
    for byte in value {
        if *byte == b'#' {
            raw.push(b'\\');
        }
        raw.push(*byte);
    }
    raw
}

fn has_list_delimiter(value: &[u8]) -> bool {
    value
        .windows(LIST_DELIMITER.len())
        .any(|window| window == LIST_DELIMITER)
}

/// Whether Penlight may read the value as a number that is spelled differently afterwards, such as
/// `1e3`, `0x10`, `007` or `5 kB`. A plain `42` stays the same. Returns `true` when in doubt.
fn may_change_as_number(value: &[u8]) -> bool {
    let number = value.strip_suffix(b" kB").unwrap_or(value);
    let has_leading_zero = number.len() > 1 && number.starts_with(b"0");
    let is_plain_integer = number.len() <= MAX_EXACT_DIGITS
        && number.iter().all(u8::is_ascii_digit)
        && !has_leading_zero;
    // Lua also reads hexadecimal numbers, with `p` before their exponent.
    let has_only_number_chars = number.iter().all(|b| {
        b.is_ascii_hexdigit() || matches!(b, b'x' | b'X' | b'p' | b'P' | b'+' | b'-' | b'.')
    });
    let begins_like_number = number
        .first()
        .is_some_and(|b| b.is_ascii_digit() || matches!(b, b'+' | b'-'));
    let has_unit = number.len() != value.len();
    begins_like_number && has_only_number_chars && (!is_plain_integer || has_unit)
}
