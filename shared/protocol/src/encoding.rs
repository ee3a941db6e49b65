//! Turns the bytes of a user's file into text. A byte order mark selects UTF-8 or UTF-16, and is
//! not part of the text. A file without one is UTF-8.

use std::borrow::Cow;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not valid {encoding} text; save the file as UTF-8")]
pub struct EncodingError {
    pub line: usize,
    pub encoding: &'static str,
}

/// # Errors
/// The bytes are malformed, or the text has a NUL, as binary files and UTF-16 without a mark do.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let bad_character = if is_malformed {
        char::REPLACEMENT_CHARACTER
    } else {
        '\0'
    };
    match text.split_once(bad_character) {
        None => Ok(text),
        Some((before, _)) => Err(EncodingError {
            line: before.matches('\n').count() + 1,
            encoding: encoding.name(),
        }),
    }
}

/// As [`decode`], but malformed bytes become `�`. It is for the first bytes of a file, which may
/// end within a character, and for files that the user cannot correct.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        let text = "name: zoë\r\nid: 😀 \u{fffd}\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn bytes_that_are_no_text_are_rejected_with_their_line() {
        for (bytes, line, encoding) in [
            (&b"a: 1\nb: \xe9\n"[..], 2, "UTF-8"),
            (b"a\0:\0", 1, "UTF-8"),
            (b"\xff\xfe\n\0a", 2, "UTF-16LE"),
            (b"\xfe\xff\xd8\0", 1, "UTF-16BE"),
        ] {
            assert_eq!(decode(bytes), Err(EncodingError { line, encoding }));
        }
    }
}
