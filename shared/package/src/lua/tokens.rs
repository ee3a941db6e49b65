//! Splits Lua source into tokens. It recognizes strings and comments, so that neither counts as
//! code. It never fails: invalid Lua gives tokens too.

use std::ops::Range;

/// Without `goto`, which LuaJIT also allows as a name.
pub const KEYWORDS: [&str; 21] = [
    "and", "break", "do", "else", "elseif", "end", "false", "for", "function", "if", "in", "local",
    "nil", "not", "or", "repeat", "return", "then", "true", "until", "while",
];

#[derive(Clone, Debug, PartialEq)]
pub enum LuaToken<'a> {
    /// An identifier or a keyword.
    Name(&'a str),
    /// A string literal, with its common escapes decoded.
    Text(String),
    Assign,
    Concat,
    /// Punctuation, such as a bracket, a comma or a dot.
    Sign(u8),
    /// Numbers and operators.
    Other,
}

/// Where a token is in its chunk.
#[derive(Clone, Debug)]
pub struct TokenSpan {
    /// From 1.
    pub line: usize,
    pub bytes: Range<usize>,
}

/// The tokens, and the span of each.
pub fn tokenize(source: &[u8]) -> (Vec<LuaToken<'_>>, Vec<TokenSpan>) {
    stream_tokens(source).unzip()
}

/// Yields one token at a time. A list of them can take fifty times the memory of the source.
pub fn stream_tokens(source: &[u8]) -> impl Iterator<Item = (LuaToken<'_>, TokenSpan)> {
    let mut line = 1;
    let mut rest = source;
    // Skip a shebang line.
    if rest.starts_with(b"#") {
        rest = &rest[rest.iter().position(|b| *b == b'\n').unwrap_or(rest.len())..];
    }

    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (token, len) = read_token(rest);
            let start = source.len() - rest.len();
            let span = TokenSpan {
                line,
                bytes: start..start + len,
            };
            line += rest[..len].iter().filter(|b| **b == b'\n').count();
            rest = &rest[len..];
            if let Some(token) = token {
                return Some((token, span));
            }
        }
        None
    })
}

/// Reads the token at the start of `rest`, which is not empty, and returns it with its length.
/// White space and comments have a length, but no token.
fn read_token(rest: &[u8]) -> (Option<LuaToken<'_>>, usize) {
    match rest[0] {
        b if b.is_ascii_whitespace() => (None, 1),
        b'-' if rest.starts_with(b"--") => (None, comment_len(rest)),
        b'[' => match read_long_string(rest) {
            Some((text, len)) => (Some(LuaToken::Text(text)), len),
            None => (Some(LuaToken::Sign(b'[')), 1),
        },
        b'"' | b'\'' => read_quoted_string(rest),
        b if b.is_ascii_alphabetic() || b == b'_' => {
            let len = count_while(rest, |b| b.is_ascii_alphanumeric() || b == b'_');
            (
                std::str::from_utf8(&rest[..len]).ok().map(LuaToken::Name),
                len,
            )
        }
        b if b.is_ascii_digit() => (
            Some(LuaToken::Other),
            count_while(rest, |b| b.is_ascii_alphanumeric() || b == b'.'),
        ),
        b'.' if rest.starts_with(b"...") => (Some(LuaToken::Other), 3),
        b'.' if rest.starts_with(b"..") => (Some(LuaToken::Concat), 2),
        b'=' | b'~' | b'<' | b'>' if rest.get(1) == Some(&b'=') => (Some(LuaToken::Other), 2),
        b'=' => (Some(LuaToken::Assign), 1),
        b'+' | b'-' | b'*' | b'/' | b'%' | b'^' | b'#' | b'<' | b'>' => (Some(LuaToken::Other), 1),
        b => (Some(LuaToken::Sign(b)), 1),
    }
}

fn count_while(source: &[u8], predicate: impl Fn(u8) -> bool) -> usize {
    source
        .iter()
        .position(|b| !predicate(*b))
        .unwrap_or(source.len())
}

/// Length of the comment that `source` begins with.
fn comment_len(source: &[u8]) -> usize {
    match read_long_string(&source[2..]) {
        Some((_, len)) => 2 + len,
        None => count_while(source, |b| b != b'\n'),
    }
}

/// Reads `[[…]]`, `[=[…]=]` and so on, and returns its text and its length in the source. An
/// unclosed string reaches to the end of the source.
fn read_long_string(source: &[u8]) -> Option<(String, usize)> {
    let after_bracket = source.strip_prefix(b"[")?;
    let level = count_while(after_bracket, |b| b == b'=');
    let body = after_bracket[level..].strip_prefix(b"[")?;
    let opening_len = source.len() - body.len();

    let closing = format!("]{}]", "=".repeat(level)).into_bytes();
    let (content, len) = match body.windows(closing.len()).position(|w| w == closing) {
        Some(end) => (&body[..end], opening_len + end + closing.len()),
        None => (body, source.len()),
    };

    let text = String::from_utf8_lossy(content);
    // A line break right after the bracket does not belong to the string.
    let text = text
        .strip_prefix("\r\n")
        .or_else(|| text.strip_prefix('\n'))
        .unwrap_or(&text)
        .to_owned();
    Some((text, len))
}

/// Decodes what follows a backslash. Returns the byte that it stands for, and its length in the
/// source; `None` at the end of the source.
fn decode_escape(source: &[u8]) -> Option<(u8, usize)> {
    match *source.first()? {
        b'n' => Some((b'\n', 1)),
        // A backslash before a CRLF line break stands for one newline.
        b'\r' if source.get(1) == Some(&b'\n') => Some((b'\n', 2)),
        b't' => Some((b'\t', 1)),
        b'r' => Some((b'\r', 1)),
        // Up to three decimal digits give the value of one byte.
        b'0'..=b'9' => {
            let len = count_while(&source[..source.len().min(3)], |b| b.is_ascii_digit());
            let mut code = 0_u32;
            for digit in &source[..len] {
                code = code * 10 + u32::from(digit - b'0');
            }
            // Lua rejects a value above 255, but this tokenizer never fails.
            Some((u8::try_from(code).unwrap_or(b'?'), len))
        }
        // Right for `\\` and quotes. Rarer escapes such as `\x41` only lose their backslash.
        other => Some((other, 1)),
    }
}

/// Reads a quoted string, and returns its token and its length in the source. A string that does
/// not end on its line becomes [`LuaToken::Other`].
fn read_quoted_string(source: &[u8]) -> (Option<LuaToken<'_>>, usize) {
    let quote = source[0];
    let mut text = Vec::new();
    let mut at = 1;

    while let Some(&b) = source.get(at) {
        at += 1;
        match b {
            b'\n' => return (Some(LuaToken::Other), at),
            // `\z` skips white space, including line breaks.
            b'\\' if source.get(at) == Some(&b'z') => {
                at += 1 + count_while(&source[at + 1..], |b| b.is_ascii_whitespace());
            }
            b'\\' => {
                let Some((byte, len)) = decode_escape(&source[at..]) else {
                    break;
                };
                text.push(byte);
                at += len;
            }
            b if b == quote => {
                return (
                    Some(LuaToken::Text(String::from_utf8_lossy(&text).into_owned())),
                    at,
                );
            }
            b => text.push(b),
        }
    }
    (Some(LuaToken::Other), source.len())
}
