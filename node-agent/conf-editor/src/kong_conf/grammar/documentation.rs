//! Finds the comment that documents a key, so that a new line for that key can go below it:
//!
//! ```text
//! #plugins = bundled      # Comma-separated list of plugins
//!                         # that this node loads.
//! plugins = bundled,my-auth
//! ```

use super::{lines, trimmed};

/// Finds the place for a new line below `#key = …` and the indented comments that explain it, as in
/// Kong's default file. Returns `None` if there is no such comment, or if that place is inside a
/// continued line or a section.
pub fn after_comment(text: &[u8], key: &str) -> Option<usize> {
    let at = end_of_documentation(text, key)?;
    let (lines, unfinished_at) = lines(text);
    let mut earlier_lines = lines.iter().filter(|line| line.span.start < at);
    let is_in_continuation = unfinished_at.is_some_and(|start| start < at)
        || earlier_lines.clone().any(|line| at < line.span.end);
    let is_in_section = earlier_lines.any(|line| line.joined(text).starts_with(b"["));
    (!is_in_continuation && !is_in_section).then_some(at)
}

/// The start of the line after `#key = …` and the indented comments below it. `None` also if these
/// end the file without a line break, because no line starts there.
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
