//! Finds a list of names in the lines of a YAML file, with the byte ranges that an edit needs.
//!
//! This is no YAML parser. It knows comments, block scalars (`key: |`), block lists and one-line
//! lists in brackets. [`check`] rejects the notations that would mislead it.
//!
//! The editor for the kong.yml of Kong before 0.9 calls [`find`] to locate the list of plugins.

use std::ops::Range;

use kctl_shared::spec::Failure;

use super::{MARK, unsafe_yaml};

/// A name in the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub name: String,
    /// Range of the name as written, with its quotes.
    pub at: Range<usize>,
    /// Range of its whole line, with the line break, in a block list.
    pub line: Range<usize>,
}

/// The notation of the list under the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListNotation {
    /// The key is missing and can be inserted at `at`.
    Absent { at: usize },
    /// `key:` and nothing after it. `line_end` is after its line break.
    Empty { line_end: usize },
    /// `- name` lines. `key_line` is the whole line of the key.
    Block {
        key_line: Range<usize>,
        items: Vec<Item>,
        indent: String,
        /// kctl has added the key.
        marked: bool,
    },
    /// `[a, b]`: the range between the brackets, and the items.
    Flow {
        inside: Range<usize>,
        items: Vec<Item>,
    },
}

impl ListNotation {
    pub fn names(&self) -> Vec<&str> {
        match self {
            Self::Absent { .. } | Self::Empty { .. } => Vec::new(),
            Self::Block { items, .. } | Self::Flow { items, .. } => {
                items.iter().map(|item| item.name.as_str()).collect()
            }
        }
    }
}

/// A line with its range. `is_yaml` is false inside block scalars, where the text is not YAML.
struct Line<'a> {
    at: Range<usize>,
    text: &'a str,
    is_yaml: bool,
}

impl Line<'_> {
    /// The text after the `#`, if the whole line is a comment.
    fn comment_text(&self) -> Option<&str> {
        let comment = self.text.trim_start().strip_prefix('#')?;
        Some(comment.trim_start_matches(['#', ' ']))
    }

    /// Whether the line is `key:` at the top level, with or without a value.
    fn has_key(&self, key: &str) -> bool {
        let Some(rest) = self.text.strip_prefix(key) else {
            return false;
        };
        let rest = rest.trim_start_matches(' ');
        self.is_yaml && (rest == ":" || rest.starts_with(": ") || rest.starts_with(":\t"))
    }
}

fn split_lines(text: &str) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut at = 0;
    // Inside a block scalar: the indentation of its key. A line that is not deeper ends it.
    let mut scalar_indent: Option<usize> = None;
    for raw in text.split_inclusive('\n') {
        let line = raw.trim_end_matches('\n').trim_end_matches('\r');
        let indent = line.len() - line.trim_start_matches(' ').len();
        let blank = line.trim().is_empty();
        if scalar_indent.is_some_and(|depth| !blank && indent <= depth) {
            scalar_indent = None;
        }
        let is_yaml = scalar_indent.is_none();
        if is_yaml && opens_scalar(line) {
            scalar_indent = Some(indent);
        }
        lines.push(Line {
            at: at..at + raw.len(),
            text: line,
            is_yaml,
        });
        at += raw.len();
    }
    lines
}

/// Whether a block scalar begins below this line, as after `key: |` or `- >-`.
fn opens_scalar(line: &str) -> bool {
    let line = without_comment(line).trim_end();
    let Some(last) = line.rsplit([' ', '\t']).next() else {
        return false;
    };
    let mut chars = last.chars();
    let is_indicator = matches!(chars.next(), Some('|' | '>'))
        && chars.all(|c| matches!(c, '+' | '-') || c.is_ascii_digit());
    let before = line[..line.len() - last.len()].trim_end();
    is_indicator && before.ends_with([':', '-'])
}

/// The line up to a `#` that begins a comment: at the beginning or after a blank, outside quotes.
fn without_comment(line: &str) -> &str {
    let mut quote: Option<char> = None;
    let mut previous = ' ';
    for (i, c) in line.char_indices() {
        match quote {
            // An escaped quote does not end the string.
            Some('"') if previous == '\\' => {}
            Some(open) if c == open => quote = None,
            Some(_) => {}
            None if c == '#' && previous.is_ascii_whitespace() => return &line[..i],
            None if matches!(c, '"' | '\'') && may_precede_value(previous) => {
                quote = Some(c);
            }
            None => {}
        }
        previous = c;
    }
    line
}

fn may_precede_value(c: char) -> bool {
    c.is_ascii_whitespace() || matches!(c, '[' | ',' | '{')
}

/// Whether a value in the line begins with `&name`, `*name` or `!`.
fn has_anchor_or_tag(line: &str) -> bool {
    line.match_indices(['!', '&', '*']).any(|(at, sign)| {
        let begins_value = at == 0 || line[..at].ends_with(may_precede_value);
        let has_name = line[at + 1..].starts_with(|c: char| !c.is_ascii_whitespace());
        begins_value && (sign == "!" || has_name)
    })
}

/// Returns an error for notations that cannot be edited line by line.
///
/// # Errors
/// `CONF_YAML_UNSAFE`.
pub fn check(text: &str) -> Result<(), Failure> {
    if text.starts_with('\u{feff}') {
        return Err(unsafe_yaml("the file begins with a byte order mark"));
    }
    if text.contains(['\u{85}', '\u{2028}', '\u{2029}']) || text.replace("\r\n", "").contains('\r')
    {
        return Err(unsafe_yaml(
            "the file has line breaks that not every YAML parser recognizes",
        ));
    }

    let mut has_content = false;
    for (number, line) in split_lines(text)
        .iter()
        .enumerate()
        .filter(|(_, line)| line.is_yaml)
    {
        let code = without_comment(line.text).trim_end();
        let refuse = |what: &str| Err(unsafe_yaml(&format!("line {} has {what}", number + 1)));
        // A bare `---` before all content only begins the first document.
        let begins_another_document = code.starts_with("---") && (has_content || code != "---");
        if code.starts_with("%") || code.starts_with("...") || begins_another_document {
            return refuse("a directive or more than one document");
        }
        if code.trim_start_matches(' ').starts_with('\t') {
            return refuse("a tab for indentation");
        }
        if has_anchor_or_tag(code) {
            return refuse("an anchor, an alias or a tag");
        }
        if code.trim_start().starts_with("<<") {
            return refuse("a merge key");
        }
        has_content |= !code.trim().is_empty();
    }
    Ok(())
}

/// Finds `key` at the top level.
///
/// # Errors
/// `CONF_YAML_UNSAFE` for a list in another form than those of [`ListNotation`].
pub fn find(text: &str, key: &str) -> Result<ListNotation, Failure> {
    let lines = split_lines(text);
    let mut matching = lines
        .iter()
        .enumerate()
        .filter(|(_, line)| line.has_key(key));
    let Some((index, line)) = matching.next() else {
        return Ok(ListNotation::Absent {
            at: insert_position(text, &lines, key),
        });
    };
    if matching.next().is_some() {
        return Err(unsafe_yaml(&format!("`{key}` occurs twice")));
    }

    let after_colon = key.len() + line.text[key.len()..].find(':').unwrap_or_default() + 1;
    let value = without_comment(line.text)[after_colon..].trim();
    if value.starts_with('[') {
        let bracket_position =
            line.at.start + after_colon + line.text[after_colon..].find('[').unwrap_or_default();
        return parse_flow_list(text, bracket_position);
    }
    if !value.is_empty() {
        return Err(unsafe_yaml(&format!(
            "`{key}` has a value that is not written as a list"
        )));
    }
    parse_block_list(&lines, index)
}

/// Parses the `- name` lines below the line with the key.
fn parse_block_list(lines: &[Line<'_>], key_index: usize) -> Result<ListNotation, Failure> {
    let key_line = lines[key_index].at.clone();
    let marked = lines[key_index].text.trim_end().ends_with(MARK);
    let mut items: Vec<Item> = Vec::new();
    let mut indent: Option<&str> = None;

    for line in &lines[key_index + 1..] {
        let code = without_comment(line.text).trim_end();
        if code.trim().is_empty() {
            continue;
        }

        let spaces = &code[..code.len() - code.trim_start_matches(' ').len()];
        let Some(rest) = code[spaces.len()..]
            .strip_prefix('-')
            .filter(|rest| rest.starts_with(' '))
        else {
            // Another key ends the list. A deeper line belongs to it, but in an unsupported
            // notation.
            if spaces.is_empty() && !code.starts_with('-') {
                break;
            }
            return Err(unsafe_yaml("the list has a line that is not `- name`"));
        };
        let first_item_indent = *indent.get_or_insert(spaces);
        if spaces != first_item_indent {
            return Err(unsafe_yaml("the list's lines are not indented alike"));
        }

        let text = rest.trim_start();
        let from = line.at.start + code.len() - text.len();
        let name = parse_name(text)
            .ok_or_else(|| unsafe_yaml("the list has an item that is not a plain name"))?;
        items.push(Item {
            name,
            at: from..from + text.len(),
            line: line.at.clone(),
        });
    }

    Ok(match indent {
        None => ListNotation::Empty {
            line_end: key_line.end,
        },
        Some(indent) => ListNotation::Block {
            key_line,
            items,
            indent: indent.to_owned(),
            marked,
        },
    })
}

/// Parses the list whose `[` is at the position `open`.
fn parse_flow_list(text: &str, open: usize) -> Result<ListNotation, Failure> {
    let line_end = text[open..].find('\n').map_or(text.len(), |i| open + i);
    let code = without_comment(&text[open..line_end]).trim_end();
    let not_one_line = || unsafe_yaml("a list in brackets spans several lines");
    let inner = code
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .ok_or_else(not_one_line)?;
    let inside = open + 1..open + 1 + inner.len();
    let mut items = Vec::new();
    let mut start = 0;
    for part in inner.split(',') {
        let trimmed = part.trim();
        if !trimmed.is_empty() {
            let from = inside.start + start + (part.len() - part.trim_start().len());
            let name = parse_name(trimmed)
                .ok_or_else(|| unsafe_yaml("the list has an item that is not a plain name"))?;
            items.push(Item {
                name,
                at: from..from + trimmed.len(),
                line: open..line_end,
            });
        }
        start += part.len() + 1;
    }
    Ok(ListNotation::Flow { inside, items })
}

/// A name, with or without quotes; `None` for anything else.
fn parse_name(text: &str) -> Option<String> {
    let quoted = ['"', '\'']
        .into_iter()
        .find_map(|q| text.strip_prefix(q)?.strip_suffix(q));
    let name = quoted.unwrap_or(text);
    let plain = !name.is_empty()
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    plain.then(|| name.to_owned())
}

/// Where to insert a missing key. The best place is below a comment that documents the key, and the
/// next best is the end of the file. If the file ends in a block scalar or without a line break,
/// appending could change its last value, so the key goes to the beginning.
fn insert_position(text: &str, lines: &[Line<'_>], key: &str) -> usize {
    if let Some(position) = end_of_commented_list(lines, key) {
        return position;
    }
    let can_append = text.ends_with('\n') && lines.last().is_none_or(|line| line.is_yaml);
    if can_append || text.is_empty() {
        return text.len();
    }

    // The document begins after its `---`, if it has one.
    lines
        .iter()
        .take_while(|line| line.text.trim_end() == "---" || line.text.starts_with('#'))
        .filter(|line| line.text.trim_end() == "---")
        .last()
        .map_or(0, |line| line.at.end)
}

/// The position after a comment `# key:` and the `# - item` lines below it.
fn end_of_commented_list(lines: &[Line<'_>], key: &str) -> Option<usize> {
    let mut yaml_lines = lines.iter().filter(|line| line.is_yaml);
    let key_line = yaml_lines.find(|line| {
        line.comment_text()
            .is_some_and(|text| begins_with_key(text, key))
    })?;
    let last_item = yaml_lines
        .take_while(|line| {
            line.comment_text()
                .is_some_and(|text| text.starts_with("- "))
        })
        .last();
    Some(last_item.unwrap_or(key_line).at.end)
}

fn begins_with_key(text: &str, key: &str) -> bool {
    text.strip_prefix(key)
        .is_some_and(|rest| rest.trim_start().starts_with(':'))
}
