//! Brings hosts and paths into the form that Kong's router gets.

use std::borrow::Cow;

/// Kong leaves these characters of a path percent-encoded.
const RESERVED: &[u8] = b"!*'();:@&=+$,/?%#[]";

/// Splits `example.com:8000` into the host and the port.
pub fn split_port(authority: &str) -> (&str, Option<&str>) {
    let before_digits = authority.trim_end_matches(|c: char| c.is_ascii_digit());
    let port = &authority[before_digits.len()..];
    match before_digits.strip_suffix(':') {
        Some(host) if port.parse::<u16>().is_ok() => (host, Some(port)),
        _ => (authority, None),
    }
}

/// Returns the path and the query.
pub fn split_target(target: &str) -> (&str, &str) {
    target.split_once('?').unwrap_or((target, ""))
}

/// Decodes a path as Kong does, and resolves its empty segments and dots.
pub fn normalize(path: &str) -> Cow<'_, str> {
    if !may_need_normalizing(path) {
        return path.into();
    }
    let decoded = decode_unreserved(path);
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    let ends_with_slash = matches!(decoded.rsplit('/').next(), Some("" | "." | ".."));
    if ends_with_slash {
        segments.push("");
    }
    format!("/{}", segments.join("/")).into()
}

/// Whether the path has `//`, `/.` or a percent escape.
fn may_need_normalizing(path: &str) -> bool {
    if path.contains("//") {
        return true;
    }
    // This runs for each logged request, so a quick search comes before the exact one.
    let bytes = path.as_bytes();
    memchr::memchr2(b'%', b'.', bytes).is_some()
        && bytes
            .array_windows()
            .any(|pair| matches!(pair, [b'%', _] | [b'/', b'.']))
}

/// Decodes escapes such as `%61`. Those of [`RESERVED`] characters stay, in upper case.
fn decode_unreserved(path: &str) -> String {
    let mut decoded = Vec::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some((&first, after_first)) = rest.split_first() {
        let Some(byte) = parse_escape(rest) else {
            decoded.push(first);
            rest = after_first;
            continue;
        };
        let (escape, after_escape) = rest.split_at("%00".len());
        if RESERVED.contains(&byte) {
            decoded.extend(escape.iter().map(u8::to_ascii_uppercase));
        } else {
            decoded.push(byte);
        }
        rest = after_escape;
    }
    String::from_utf8_lossy_owned(decoded)
}

/// The byte that the escape at the start of `text` stands for.
fn parse_escape(text: &[u8]) -> Option<u8> {
    let &[b'%', high, low, ..] = text else {
        return None;
    };
    let high = char::from(high).to_digit(16)?;
    let low = char::from(low).to_digit(16)?;
    u8::try_from(high * 16 + low).ok()
}
