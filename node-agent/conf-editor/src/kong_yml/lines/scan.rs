//! Splits a YAML file into lines, and tells YAML from comments and from the text of block scalars:
//!
//! ```text
//! nginx: |              YAML; opens a block scalar
//!   daemon on;          not YAML
//! database: postgres    YAML again
//! ```
//!
//! This is no YAML parser. [`check`] rejects the notations that would mislead it.

use std::ops::Range;

use kctl_protocol::spec::Failure;

use crate::kong_yml::unsafe_yaml;

/// A line with its range. `is_yaml` is false inside block scalars, where the text is not YAML.
pub struct YamlLine<'a> {
    pub range: Range<usize>,
    pub text: &'a str,
    pub is_yaml: bool,
}

impl YamlLine<'_> {
    /// The text after the `#`, if the whole line is a comment.
    pub fn comment_text(&self) -> Option<&str> {
        let comment = self.text.trim_start().strip_prefix('#')?;
        Some(comment.trim_start_matches(['#', ' ']))
    }

    /// Whether the line is `key:` at the top level, with or without a value.
    pub fn has_key(&self, key: &str) -> bool {
        let Some(rest) = self.text.strip_prefix(key) else {
            return false;
        };
        let rest = rest.trim_start_matches(' ');
        self.is_yaml && (rest == ":" || rest.starts_with(": ") || rest.starts_with(":\t"))
    }
}

pub fn split_lines(text: &str) -> Vec<YamlLine<'_>> {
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
        lines.push(YamlLine {
            range: at..at + raw.len(),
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
pub fn without_comment(line: &str) -> &str {
    let mut quote: Option<char> = None;
    let mut previous = ' ';
    let mut chars = line.char_indices();
    while let Some((i, c)) = chars.next() {
        match quote {
            // Skip the escaped character: it may be a quote, or another backslash.
            Some('"') if c == '\\' => {
                chars.next();
            }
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

/// Whether a value may begin after `c`. A quote elsewhere is plain text, as in `it's`.
fn may_precede_value(c: char) -> bool {
    c.is_ascii_whitespace() || matches!(c, '[' | ',' | '{')
}

/// Whether a value in the line begins with `&name`, `*name` or `!`.
fn has_anchor_or_tag(line: &str) -> bool {
    line.match_indices(['!', '&', '*']).any(|(at, sign)| {
        // In brackets, a quoted key needs no space after its colon.
        let follows_quoted_key = line[..at].ends_with("\":") || line[..at].ends_with("':");
        let begins_value = at == 0 || follows_quoted_key || line[..at].ends_with(may_precede_value);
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
    for (index, line) in split_lines(text)
        .iter()
        .enumerate()
        .filter(|(_, line)| line.is_yaml)
    {
        let code = without_comment(line.text).trim_end();
        let refuse = |what: &str| Err(unsafe_yaml(&format!("line {} has {what}", index + 1)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quote_that_is_not_escaped_ends_a_string() {
        assert_eq!(without_comment(r#"a: "b\\" # c"#), r#"a: "b\\" "#);
        assert_eq!(without_comment(r#"a: "b\" # c""#), r#"a: "b\" # c""#);
    }
}
