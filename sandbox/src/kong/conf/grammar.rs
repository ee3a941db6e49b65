//! Parses the `key = value` syntax of `kong.conf` and `.kong_env`, with the quirks of Kong's
//! reader.

use crate::kong::version;

/// The settings of a file in order; a later line of the same key wins.
///
/// - The first `=` splits a line, and key and value are trimmed.
/// - In a key, every character but letters and digits becomes `_`.
/// - A line that starts with `#` or `;` is a comment.
/// - An unescaped `#` ends the value; `\#` is a literal `#`.
/// - A trailing backslash joins the next line.
/// - Everything after a `[section]` is lost.
pub fn parse(text: &str) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let trimmed = line.trim_start();
        if trimmed.starts_with(['#', ';']) {
            continue;
        }
        if trimmed.starts_with('[') && trimmed.trim_end().ends_with(']') {
            break;
        }
        let mut joined = line.to_owned();
        while joined.ends_with('\\') {
            joined.pop();
            match lines.next() {
                Some(next) => joined.push_str(next.trim_start()),
                None => break,
            }
        }
        let Some((key, value)) = joined.split_once('=') else {
            continue;
        };
        let key: String = key
            .trim()
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
            .collect();
        if !key.is_empty() {
            settings.push((key, strip_comment(value).trim().to_owned()));
        }
    }
    settings
}

/// Removes a trailing comment. Kong changed this rule in 0.10.4 and in 3.2.
fn strip_comment(value: &str) -> String {
    let value = value.trim();
    if version::is_at_least(3, 2, 0) {
        cut_at_unescaped_hash(value)
    } else if version::is_at_least(0, 10, 4) {
        cut_one_char_before_hash(value).replace("\\#", "#")
    } else {
        // These versions have no way to escape a `#`.
        value.split('#').next().unwrap_or_default().to_owned()
    }
}

/// Imitates a pattern of Kong that also matches the character before an unescaped `#`. So `abc#d`
/// becomes `ab`, and `#abc` stays whole.
fn cut_one_char_before_hash(value: &str) -> &str {
    for (at, c) in value.char_indices() {
        let rest = &value[at + c.len_utf8()..];
        if c != '\\' && rest.starts_with('#') {
            return &value[..at];
        }
    }
    value
}

/// Turns `a\#b#comment` into `a#b`.
fn cut_at_unescaped_hash(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    let mut chars = value.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if chars.peek() == Some(&'#') => {
                chars.next();
                out.push('#');
            }
            '#' => break,
            other => out.push(other),
        }
    }
    out
}

/// A value as `.kong_env` writes it.
pub fn escape(value: &str) -> String {
    value.replace('#', "\\#")
}

/// The items of a list value. Items are trimmed; an empty item between commas stays, as Kong keeps
/// it.
pub fn items(value: &str) -> Vec<String> {
    if value.trim().is_empty() {
        return Vec::new();
    }
    value
        .split(',')
        .map(|item| item.trim().to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_cut_at_unescaped_hashes_and_quotes_stay() {
        let text = "a-b = \"x\" # why\n; note\nc=1\\#2\nd = one,\\\n  two\n[late]\ne = 5\n";
        let expected = [("a_b", "\"x\""), ("c", "1#2"), ("d", "one,two")];
        let expected: Vec<_> = expected
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        assert_eq!(parse(text), expected);
    }

    #[test]
    fn empty_items_between_commas_are_names_too() {
        assert_eq!(items("bundled,,golden"), ["bundled", "", "golden"]);
        assert!(items(" ").is_empty());
    }
}
