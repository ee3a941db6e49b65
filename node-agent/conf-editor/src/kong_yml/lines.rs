//! Finds a list of names in the lines of a YAML file, with the byte ranges that an edit needs.
//!
//! This is no YAML parser. It knows comments, block scalars (`key: |`), block lists and one-line
//! lists in brackets. [`check`] rejects the notations that would mislead it.
//!
//! The editor for the kong.yml of Kong before 0.9 calls [`find`] to locate the list of plugins.

mod scan;

use std::ops::Range;

use kctl_protocol::spec::Failure;

pub use scan::check;

use super::{MARK, unsafe_yaml};
use scan::{YamlLine, split_lines, without_comment};

/// A name in the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub name: String,
    /// Range of the name as written, with its quotes.
    pub name_range: Range<usize>,
    /// In a block list, the range of its whole line, with the line break. In a list in brackets,
    /// the range from `[` to the end of the line.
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
        is_key_added_by_kctl: bool,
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

    // `has_key` has made sure that a colon follows the key.
    let code = without_comment(line.text).trim_end();
    let (_spaces, after_colon) = code[key.len()..].split_once(':').unwrap_or_default();
    let value = after_colon.trim_start();
    if value.starts_with('[') {
        let value_end = line.range.start + code.len();
        return parse_flow_list(text, value_end - value.len());
    }
    if !value.is_empty() {
        return Err(unsafe_yaml(&format!(
            "`{key}` has a value that is not written as a list"
        )));
    }
    parse_block_list(line, &lines[index + 1..])
}

/// Parses the `- name` lines below the line with the key.
fn parse_block_list(
    key_line: &YamlLine<'_>,
    lines_below: &[YamlLine<'_>],
) -> Result<ListNotation, Failure> {
    let mut items: Vec<Item> = Vec::new();
    // The first item sets it, so it stays `None` for a list without items.
    let mut indent: Option<&str> = None;

    for line in lines_below {
        let code = without_comment(line.text).trim_end();
        if code.trim().is_empty() {
            continue;
        }

        let is_next_key = !code.starts_with([' ', '-']);
        if is_next_key {
            break;
        }

        let unindented = code.trim_start_matches(' ');
        let Some(after_dash) = unindented.strip_prefix("- ") else {
            return Err(unsafe_yaml("the list has a line that is not `- name`"));
        };
        let spaces = &code[..code.len() - unindented.len()];
        let first_item_indent = *indent.get_or_insert(spaces);
        if spaces != first_item_indent {
            return Err(unsafe_yaml("the list's lines are not indented alike"));
        }

        let name = after_dash.trim_start();
        let name_end = line.range.start + code.len();
        items.push(parse_item(name, name_end, line.range.clone())?);
    }

    Ok(match indent {
        None => ListNotation::Empty {
            line_end: key_line.range.end,
        },
        Some(indent) => ListNotation::Block {
            key_line: key_line.range.clone(),
            items,
            indent: indent.to_owned(),
            is_key_added_by_kctl: key_line.text.trim_end().ends_with(MARK),
        },
    })
}

/// Parses the list whose `[` is at the position `open`.
fn parse_flow_list(text: &str, open: usize) -> Result<ListNotation, Failure> {
    let line_end = text[open..].find('\n').map_or(text.len(), |i| open + i);
    let code = without_comment(&text[open..line_end]).trim_end();
    let not_one_line = || unsafe_yaml("a list in brackets spans several lines");
    let inner = code.strip_circumfix('[', ']').ok_or_else(not_one_line)?;
    let after_bracket = open + "[".len();
    let inside = after_bracket..after_bracket + inner.len();

    let mut items = Vec::new();
    let mut part_start = inside.start;
    for part in inner.split(',') {
        let name = part.trim();
        if !name.is_empty() {
            let name_end = part_start + part.trim_end().len();
            items.push(parse_item(name, name_end, open..line_end)?);
        }
        part_start += part.len() + ",".len();
    }
    Ok(ListNotation::Flow { inside, items })
}

/// Parses the item `text`, which ends at the position `end` of the file.
fn parse_item(text: &str, end: usize, line: Range<usize>) -> Result<Item, Failure> {
    let name = parse_name(text)
        .ok_or_else(|| unsafe_yaml("the list has an item that is not a plain name"))?;
    Ok(Item {
        name,
        name_range: end - text.len()..end,
        line,
    })
}

/// A name, with or without quotes; `None` for anything else.
fn parse_name(text: &str) -> Option<String> {
    let quoted = ['"', '\'']
        .into_iter()
        .find_map(|q| text.strip_circumfix(q, q));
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
fn insert_position(text: &str, lines: &[YamlLine<'_>], key: &str) -> usize {
    if let Some(position) = end_of_commented_list(lines, key) {
        return position;
    }
    let ends_in_block_scalar = lines.last().is_some_and(|line| !line.is_yaml);
    let can_append = text.ends_with('\n') && !ends_in_block_scalar;
    if can_append || text.is_empty() {
        return text.len();
    }
    start_of_document(lines)
}

/// The position after the `---` that opens the document, or the start of a file without one.
fn start_of_document(lines: &[YamlLine<'_>]) -> usize {
    lines
        .iter()
        .take_while(|line| line.text.trim_end() == "---" || line.text.starts_with('#'))
        .filter(|line| line.text.trim_end() == "---")
        .last()
        .map_or(0, |line| line.range.end)
}

/// The position after a comment `# key:` and the `# - item` lines below it.
fn end_of_commented_list(lines: &[YamlLine<'_>], key: &str) -> Option<usize> {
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
    Some(last_item.unwrap_or(key_line).range.end)
}

fn begins_with_key(text: &str, key: &str) -> bool {
    text.strip_prefix(key)
        .is_some_and(|rest| rest.trim_start().starts_with(':'))
}
