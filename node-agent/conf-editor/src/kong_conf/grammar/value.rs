//! How Kong reads the text after the `=` of a line in kong.conf: where a comment begins, what is
//! escaped, and which values its parser, Penlight, converts to a number or a list.

use super::is_space;
use crate::kong_conf::Comments;

/// Kong passes this to Penlight as the delimiter of lists, so a value with it becomes a list.
const LIST_DELIMITER: &[u8] = b"_blank_";
/// A longer number may lose digits as a number of Lua.
const MAX_EXACT_DIGITS: usize = 15;

/// Whether Kong may read something other than the written text. `value` includes its comment.
pub fn is_converted_by_kong(value: &[u8], comments: Comments) -> bool {
    has_list_delimiter(value) || may_change_as_number(value) || is_comment_misread(value, comments)
}

/// The position at which Kong takes the rest of `value` for a comment. Depending on its version,
/// that is the first `#` or the first unescaped one, and some allow no comment after a list.
pub fn comment_start(value: &[u8], comments: Comments) -> Option<usize> {
    let hashes = || (0..value.len()).filter(|i| value[*i] == b'#');
    match comments {
        Comments::Unescaped => hashes().find(|i| *i == 0 || value[i - 1] != b'\\'),
        // Kong 0.10.4 to 3.1 also drop the character before the `#`.
        Comments::WithCharacterBefore => hashes()
            .find(|i| *i > 0 && value[i - 1] != b'\\')
            .map(|i| i - 1),
        Comments::FirstButNotInLists if value.contains(&b',') => None,
        Comments::First | Comments::FirstButNotInLists => hashes().next(),
    }
}

/// Whether an older Kong keeps a comment in the value, or cuts off a part of the value with it.
fn is_comment_misread(value: &[u8], comments: Comments) -> bool {
    let Some(hash) = value.iter().position(|b| *b == b'#') else {
        return false;
    };
    let is_escaped = hash > 0 && value[hash - 1] == b'\\';

    match comments {
        Comments::Unescaped => false,
        // `# note` becomes a value, and `ab#c` becomes `a`.
        Comments::WithCharacterBefore => {
            // The comment starts one character before its `#`. That is harmless only for a blank.
            let loses_character =
                comment_start(value, comments).is_some_and(|i| !is_space(value[i]));
            hash == 0 || loses_character
        }
        // `a\#b` ends at its `#`.
        Comments::First => is_escaped,
        // In addition, `a,b # note` keeps its comment.
        Comments::FirstButNotInLists => value.contains(&b',') || is_escaped,
    }
}

/// `\#` means `#`; nothing else is an escape.
pub fn unescape(raw: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(raw.len());
    let mut rest = raw;
    while let Some((first, tail)) = rest.split_first() {
        if *first == b'\\' && tail.first() == Some(&b'#') {
            value.push(b'#');
            rest = &tail[1..];
        } else {
            value.push(*first);
            rest = tail;
        }
    }
    value
}

/// Writes each `#` as `\#`, so that it begins no comment.
pub fn escape(value: &[u8]) -> Vec<u8> {
    let mut raw = Vec::with_capacity(value.len());
    for byte in value {
        if *byte == b'#' {
            raw.push(b'\\');
        }
        raw.push(*byte);
    }
    raw
}

fn has_list_delimiter(value: &[u8]) -> bool {
    value
        .windows(LIST_DELIMITER.len())
        .any(|window| window == LIST_DELIMITER)
}

/// Whether Penlight may read the value as a number that is spelled differently afterwards, such as
/// `1e3`, `0x10`, `007` or `5 kB`. A plain `42` stays the same. Returns `true` when in doubt.
fn may_change_as_number(value: &[u8]) -> bool {
    match value.strip_suffix(b" kB") {
        Some(without_unit) => looks_like_number(without_unit),
        None => looks_like_number(value) && !is_plain_integer(value),
    }
}

fn looks_like_number(text: &[u8]) -> bool {
    // Lua also reads hexadecimal numbers, with `p` before their exponent.
    let is_number_char = |byte: &u8| byte.is_ascii_hexdigit() || b"xXpP+-.".contains(byte);
    matches!(text.first(), Some(b'0'..=b'9' | b'+' | b'-')) && text.iter().all(is_number_char)
}

fn is_plain_integer(number: &[u8]) -> bool {
    let has_leading_zero = number.len() > 1 && number.starts_with(b"0");
    number.len() <= MAX_EXACT_DIGITS && number.iter().all(u8::is_ascii_digit) && !has_leading_zero
}
