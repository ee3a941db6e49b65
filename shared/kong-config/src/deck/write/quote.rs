//! Chooses how to write a string in YAML so that every parser reads the same string back: plain,
//! in single quotes, in double quotes with escapes, or as a multi-line block.

use std::borrow::Cow;
use std::fmt::Write;

use crate::deck::scalar::is_surely_text;

/// Text in one line, with the quotes that it needs.
pub(super) fn quote_if_needed(text: &str) -> Cow<'_, str> {
    if can_be_unquoted(text) {
        Cow::Borrowed(text)
    } else if text.contains(['\\', '"']) && can_be_single_quoted(text) {
        // Double quotes would escape these characters, and turn the pattern `\d` into `\\d`.
        Cow::Owned(format!("'{text}'"))
    } else {
        Cow::Owned(double_quote(text))
    }
}

/// Text with several lines as a block below its key; `None` if that could change it.
pub(super) fn format_block_scalar(text: &str, indent: usize) -> Option<String> {
    let lines = text.trim_end_matches('\n');
    let last_line = lines.rsplit('\n').next().unwrap_or_default();
    // Readers guess the indentation from the first line, and treat a last line of blanks
    // differently.
    let is_ambiguous = lines.starts_with([' ', '\t', '\n']) || last_line.trim().is_empty();
    let has_special_chars = text.contains(|c: char| c != '\n' && c != '\t' && needs_escape(c));
    if !text.contains('\n') || is_ambiguous || has_special_chars || is_template(text) {
        return None;
    }

    // The indicator tells the reader how many trailing newlines to keep: none, one or all.
    let mut block = String::from(match text.len() - lines.len() {
        0 => "|-\n",
        1 => "|\n",
        _ => "|+\n",
    });
    for line in text.trim_suffix('\n').split('\n') {
        let indent = if line.is_empty() { 0 } else { indent };
        let _ = writeln!(block, "{:indent$}{line}", "");
    }
    Some(block)
}

/// Whether decK would evaluate a part of the text, as it does `${{ env "DECK_KEY" }}`.
fn is_template(text: &str) -> bool {
    text.contains("${{")
}

fn can_be_unquoted(text: &str) -> bool {
    let is_safe_start = |c: char| c.is_alphanumeric() || "/_.$^(+\\<;~".contains(c);
    text.starts_with(is_safe_start)
        && !text.ends_with([':', ' '])
        && !text.contains(": ")
        && !text.contains(" #")
        && !text.contains(needs_escape)
        && !is_template(text)
        && is_surely_text(text)
}

fn can_be_single_quoted(text: &str) -> bool {
    !text.contains('\'') && !text.contains(needs_escape) && !is_template(text)
}

/// Characters that some readers reject, drop or take for a line end.
pub(super) fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{a0}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
}

fn double_quote(text: &str) -> String {
    let mut out = String::from("\"");
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            // Breaks up `${{`.
            '$' if characters.peek() == Some(&'{') => out.push_str("\\x24"),
            c if needs_escape(c) => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}
