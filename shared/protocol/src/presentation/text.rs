//! Fits a text into one line or a limited width.

/// Cuts a text after `max_chars` characters, and marks the cut with `…`.
pub fn abbreviate(mut text: String, max_chars: usize) -> String {
    if let Some((end, _)) = text.char_indices().nth(max_chars) {
        text.replace_range(end.., "…");
    }
    text
}

/// Joins the words of a text with single spaces.
pub fn normalize_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
