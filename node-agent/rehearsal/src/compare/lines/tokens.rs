//! Splits Lua into words, strings and single signs, without its whitespace and comments.

pub struct Token<'a> {
    pub text: &'a str,
    /// The line on which it begins, from 1.
    pub line: u32,
    /// A string may span lines.
    pub last_line: u32,
}

pub fn split(source: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut line = 1;
    let mut rest = source;
    while let Some(first) = rest.chars().next() {
        let (text, after) = rest.split_at(measure_token(rest, first));
        let last_line = line + super::count(text.matches('\n').count());
        if !first.is_whitespace() && !text.starts_with("--") {
            tokens.push(Token {
                text,
                line,
                last_line,
            });
        }
        line = last_line;
        rest = after;
    }
    tokens
}

/// The length in bytes of the token or comment at the start of `text`.
fn measure_token(text: &str, first: char) -> usize {
    let length = if let Some(comment) = text.strip_prefix("--") {
        let length = measure_long_bracket(comment).or_else(|| comment.find('\n'));
        length.map(|length| "--".len() + length)
    } else if matches!(first, '"' | '\'') {
        measure_string(text, first)
    } else if is_in_word(first) {
        text.find(|character| !is_in_word(character))
    } else {
        measure_long_bracket(text).or(Some(first.len_utf8()))
    };
    length.unwrap_or(text.len())
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Measures `[[…]]` or `[==[…]==]`.
fn measure_long_bracket(text: &str) -> Option<usize> {
    let inner = text.strip_prefix('[')?;
    let (level, content) = inner.split_at(inner.find(|character| character != '=')?);
    if !content.starts_with('[') {
        return None;
    }
    let closing = format!("]{level}]");
    Some(text.find(&closing)? + closing.len())
}

fn measure_string(text: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    for (at, character) in text.char_indices().skip(1) {
        if character == quote && !is_escaped {
            return Some(at + 1);
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    None
}
