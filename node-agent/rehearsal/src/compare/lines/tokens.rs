//! Gives the tokens of Lua with their spelling and their lines.

use kctl_package::lua::tokenize;

use super::count;

pub struct CodeToken<'a> {
    pub text: &'a str,
    /// The line on which it begins, from 1.
    pub line: u32,
    /// A string may span lines.
    pub last_line: u32,
}

pub fn split(source: &str) -> Vec<CodeToken<'_>> {
    let (_, spans) = tokenize(source.as_bytes());
    let tokens = spans.into_iter().filter_map(|span| {
        // Outside of strings, each byte of a character beyond ASCII has a span of its own.
        let text = source.get(span.bytes)?;
        Some(CodeToken {
            text,
            line: count(span.line),
            last_line: count(span.line + text.matches('\n').count()),
        })
    });
    tokens.collect()
}
