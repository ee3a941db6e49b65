//! Parses kong.conf as Kong's own reader (Penlight's `config.read`, `smart = false`) does. Keeps
//! the place of every byte, so that an edit changes exactly the bytes that it should.
//!
//! A line that ends with `\` continues in the next one. Positions are either in the file, or in
//! such a *joined* line.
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

/// Kong passes this to Penlight as the delimiter of lists.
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

/// One line as the reader sees it, possibly joined from several lines of the file.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// Where its bytes stand in the file, in order.
    pieces: Vec<Range<usize>>,
    /// From the first byte of its first line to after the newline of its last one.
    pub span: Range<usize>,
    /// Numbers of those lines in the file, from 1.
    pub numbers: Range<usize>,
}

impl Line {
    pub fn joined(&self, text: &[u8]) -> Vec<u8> {
        self.pieces
            .iter()
            .flat_map(|piece| &text[piece.clone()])
            .copied()
            .collect()
    }

    /// Place in the file of the `index`th joined byte; one past the last is the end of the last
    /// piece.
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

    /// File ranges that hold the joined bytes `range`. Breaks between lines inside it are included
    /// when nothing but the break is lost with them.
    pub fn file_ranges(&self, text: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        let mut piece_start = 0;
        for piece in &self.pieces {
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

/// `\`, whitespace and exactly one newline.
fn is_continuation_break(between: &[u8]) -> bool {
    let Some(rest) = between.strip_prefix(b"\\") else {
        return between.is_empty();
    };
    rest.iter().all(|b| is_space(*b)) && rest.iter().filter(|b| **b == b'\n').count() == 1
}

/// All lines, and where an unfinished continuation at the end of the file begins.
pub(super) fn lines(text: &[u8]) -> (Vec<Line>, Option<usize>) {
    let mut lines = Vec::new();
    let mut pending: Option<Line> = None;
    let mut end = 0;
    for (number, raw) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
        let start = end;
        end += raw.len();
        let physical = raw.strip_suffix(b"\n").unwrap_or(raw);
        let content = trim(physical);
        if content.is_empty() || matches!(physical[content.start], b';' | b'#') {
            continue;
        }

        let mut line = pending.take().unwrap_or(Line {
            pieces: Vec::new(),
            span: start..start,
            numbers: number..number,
        });
        line.span.end = end;
        line.numbers.end = number + 1;
        if let Some(before_backslash) = physical[..content.end].strip_suffix(b"\\") {
            line.pieces.push(start..start + before_backslash.len());
            pending = Some(line);
        } else {
            line.pieces.push(start..start + physical.len());
            lines.push(line);
        }
    }
    (lines, pending.map(|line| line.span.start))
}

/// A `key = value` line at the top level.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub key: String,
    /// As Kong reads it, escapes resolved.
    pub value: Vec<u8>,
    /// The value as written, in joined bytes: without surrounding blanks and trailing comment.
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

pub(super) fn parse(text: &[u8], comments: Comments) -> Result<ParsedConf, Failure> {
    let (lines, dangling) = lines(text);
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
    parsed.insert_before = parsed.insert_before.or(dangling);
    Ok(parsed)
}

/// Where to insert a line for `key` if the file has the key only as a comment: after that comment
/// and the indented ones that explain it. `None` inside a continued line, and where keys no longer
/// count.
pub(super) fn after_comment(text: &[u8], key: &str) -> Option<usize> {
    let at = end_of_documentation(text, key)?;
    let (lines, dangling) = lines(text);
    let mut earlier_lines = lines.iter().filter(|line| line.span.start < at);
    let is_in_continuation = dangling.is_some_and(|start| start < at)
        || earlier_lines.clone().any(|line| at < line.span.end);
    let is_in_section = earlier_lines.any(|line| line.joined(text).starts_with(b"["));
    (!is_in_continuation && !is_in_section).then_some(at)
}

/// The start of the line after `#key = …` and the indented comments below it.
fn end_of_documentation(text: &[u8], key: &str) -> Option<usize> {
    let mut position = 0;
    let mut end = None;
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        position += line.len();
        match end {
            None if is_commented_setting(line, key) => end = Some(position),
            Some(_) if is_indented_comment(line) => end = Some(position),
            Some(_) => break,
            None => {}
        }
    }
    end.filter(|end| text[..*end].ends_with(b"\n"))
}

/// `#key = …`
fn is_commented_setting(line: &[u8], key: &str) -> bool {
    let line = &line[trim(line)];
    let Some(rest) = line.strip_prefix(b"#") else {
        return false;
    };
    let rest = &rest[trim(rest)];
    rest.strip_prefix(key.as_bytes())
        .is_some_and(|rest| rest[trim(rest)].starts_with(b"="))
}

fn is_indented_comment(line: &[u8]) -> bool {
    line.first().is_some_and(|b| matches!(b, b' ' | b'\t')) && line[trim(line)].starts_with(b"#")
}

/// The text in the first pair of brackets that is not empty.
fn section_name(joined: &[u8]) -> Option<String> {
    let mut from = 0;
    while let Some(open) = joined[from..].iter().position(|b| *b == b'[') {
        let start = from + open + 1;
        let len = joined[start..].iter().position(|b| *b == b']')?;
        if len > 0 {
            return Some(identifier(&joined[start..start + len]));
        }
        from = start;
    }
    None
}

/// Anything but a letter or digit becomes `_`.
fn identifier(bytes: &[u8]) -> String {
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

fn parse_entry(line: Line, joined: &[u8], comments: Comments) -> Option<Entry> {
    let equals = joined.iter().position(|b| *b == b'=')?;
    let key = identifier(&joined[..equals][trim(&joined[..equals])]);

    let value_start = equals + 1;
    let trimmed = trim(&joined[value_start..]);
    let mut raw = value_start + trimmed.start..value_start + trimmed.end;
    let with_comment = &joined[raw.clone()];
    let is_transformed = is_transformed(with_comment) || is_comment_misread(with_comment, comments);

    if let Some(comment) = comment_start(with_comment, comments) {
        raw.end = raw.start + comment;
        while raw.end > raw.start && is_space(joined[raw.end - 1]) {
            raw.end -= 1;
        }
    }
    if raw.is_empty() {
        raw = value_start..value_start;
    }

    let value = match comments {
        Comments::Unescaped | Comments::WithCharacterBefore => unescape(&joined[raw.clone()]),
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

/// Where the value ends.
pub(super) fn comment_start(value: &[u8], comments: Comments) -> Option<usize> {
    let hashes = || (0..value.len()).filter(|i| value[*i] == b'#');
    match comments {
        Comments::Unescaped => hashes().find(|i| *i == 0 || value[i - 1] != b'\\'),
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
    match comments {
        Comments::Unescaped => false,
        Comments::WithCharacterBefore => {
            let loses_character =
                comment_start(value, comments).is_some_and(|i| !is_space(value[i]));
            hash == 0 || loses_character
        }
        Comments::First => hash > 0 && value[hash - 1] == b'\\',
        Comments::FirstButNotInLists => {
            value.contains(&b',') || (hash > 0 && value[hash - 1] == b'\\')
        }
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

/// Whether Kong may turn the value into something else: it looks like a number in one of Lua's
/// notations, and not like a plain one. `true` when in doubt.
fn is_transformed(value: &[u8]) -> bool {
    if value
        .windows(LIST_DELIMITER.len())
        .any(|window| window == LIST_DELIMITER)
    {
        return true;
    }
    let number = value.strip_suffix(b" kB").unwrap_or(value);
    let is_plain_integer = number.len() <= MAX_EXACT_DIGITS
        && (number == b"0"
            || (number.first() != Some(&b'0') && number.iter().all(u8::is_ascii_digit)));
    let has_only_number_chars = number.iter().all(|b| {
        b.is_ascii_hexdigit() || matches!(b, b'x' | b'X' | b'p' | b'P' | b'+' | b'-' | b'.')
    });
    let begins_like_number = number
        .first()
        .is_some_and(|b| b.is_ascii_digit() || matches!(b, b'+' | b'-'));
    let has_unit = number.len() != value.len();
    begins_like_number && has_only_number_chars && (!is_plain_integer || has_unit)
}
