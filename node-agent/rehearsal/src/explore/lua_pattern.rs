//! Invents a text that matches a Lua pattern or a regular expression.

use kctl_router::matching::pattern::Pattern;

/// `None` if `pattern` looks like a plain text, or is malformed.
pub fn invent_match(pattern: &str) -> Option<String> {
    if !pattern.contains(['^', '$', '%', '[', '(', '*', '+', '\\']) {
        return None;
    }
    // Lua escapes with `%`, and has no special meaning for these three characters.
    let is_regex = pattern.contains(['\\', '{', '|']) && !pattern.contains('%');
    let regex = if is_regex {
        // Of all white space, use only the plain space, as for Lua's `%s`.
        pattern.replace(r"\s", " ")
    } else {
        translate(pattern)?
    };
    Pattern::new(regex)
        .example()
        .filter(|example| !example.trim().is_empty())
}

/// The text before the last capture: `Token ` for `^Token%s+(.+)$`.
pub fn invent_prefix(pattern: &str) -> Option<String> {
    let (start, _) = pattern.rsplit_once('(')?;
    invent_match(&format!("^{}", start.trim_start_matches('^')))
}

/// Writes a regular expression whose matches also match the Lua pattern.
fn translate(pattern: &str) -> Option<String> {
    let mut regex = String::new();
    let mut is_in_set = false;
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '%' => regex.push_str(&translate_escape(characters.next()?)),
            '[' if !is_in_set => {
                is_in_set = true;
                regex.push('[');
            }
            ']' if is_in_set => {
                is_in_set = false;
                regex.push(']');
            }
            // After `.` or a set, `-` is Lua's lazy repetition. Elsewhere it more likely means a
            // hyphen, and is copied.
            '-' if !is_in_set && regex.ends_with(['.', ']']) => regex.push('+'),
            '[' | '\\' | '{' | '}' | '|' => regex.extend(['\\', character]),
            _ => regex.push(character),
        }
    }
    Some(regex)
}

/// Translates the character after a `%`: a class such as `%d`, its negation `%D`, or a literal.
fn translate_escape(character: char) -> String {
    let class = match character.to_ascii_lowercase() {
        'a' => "a-zA-Z",
        'c' => "[:cntrl:]",
        'd' => "0-9",
        'l' => "a-z",
        'p' => "[:punct:]",
        's' => " ",
        'u' => "A-Z",
        'w' => "a-zA-Z0-9",
        'x' => "a-fA-F0-9",
        _ => return regex::escape(&character.to_string()),
    };
    let negation = if character.is_ascii_uppercase() {
        "^"
    } else {
        ""
    };
    format!("[{negation}{class}]")
}
