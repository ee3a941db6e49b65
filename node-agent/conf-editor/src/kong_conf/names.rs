//! Reads the names in lists of plugins as people write them.
//!
//! Kong only splits such a list at its commas. It reads everything between them as names, including
//! quotation marks and blanks.

use std::collections::BTreeSet;

/// Invisible characters in text that was copied from a web page or a document.
const INVISIBLE: [char; 9] = [
    '\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}',
    '\u{180e}',
];
/// Characters that word processors write instead of a hyphen.
const DASHES: [char; 6] = [
    '\u{2010}', '\u{2011}', '\u{2012}', '\u{2013}', '\u{2014}', '\u{2212}',
];

/// The names in a list, however they are separated, quoted or bracketed; each once, in order.
pub fn intended_names(list: &str) -> Vec<String> {
    let plain: String = list
        .chars()
        .filter(|c| !INVISIBLE.contains(c))
        .map(|c| if DASHES.contains(&c) { '-' } else { c })
        .collect();
    let mut names = Vec::new();
    let mut seen = BTreeSet::new();
    for name in plain.split(|c| !is_name_char(c)) {
        // A lone `-` is a bullet.
        if name.contains(char::is_alphanumeric) && seen.insert(name) {
            names.push(name.to_owned());
        }
    }
    names
}

/// The names that `plugins` needs so that the file works without its `custom_plugins` line.
///
/// Before Kong 0.14, that key added names to the bundled plugins. So `custom_plugins = stamp` gives
/// `bundled` and `stamp`. If the file also has a `plugins` line, its names replace `bundled`.
pub fn names_without_custom_plugins(plugins: Option<&str>, custom_plugins: &str) -> Vec<String> {
    let plugins = plugins.unwrap_or("bundled");
    intended_names(&format!("{plugins},{custom_plugins}"))
}

/// The first wrong name that Kong reads from the list: one with quotation marks, or else one with
/// blanks or brackets. Skips lists with placeholders that another tool fills in, and lists that
/// begin with `off`, which turns all plugins off.
pub(super) fn find_wrong_name(list: &str) -> Option<&str> {
    let is_off = list
        .split(',')
        .next()
        .is_some_and(|first| first.trim() == "off");
    let has_placeholder = ["$", "{{", "{%", "<%"]
        .iter()
        .any(|mark| list.contains(mark));
    if is_off || has_placeholder {
        return None;
    }
    let names = list
        .split(',')
        .map(|name| name.trim_matches([' ', '\t', '\n', '\r', '\x0b', '\x0c']));
    let wrong_names: Vec<&str> = names
        .filter(|name| !name.chars().all(is_name_char))
        .collect();
    wrong_names
        .iter()
        .find(|name| name.contains(is_quote))
        .or(wrong_names.first())
        .copied()
}

pub(super) fn is_quote(c: char) -> bool {
    matches!(
        c,
        '"' | '\'' | '`' | '\u{ab}' | '\u{bb}' | '\u{2018}'..='\u{201f}' | '\u{2039}' | '\u{203a}'
    )
}

/// Whether a plugin's name may contain the character. The name is part of a path and of a Lua
/// module's name.
fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || "-_./@%~".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_lists_of_any_form() {
        for list in [
            "bundled,my-auth",
            "bundled my-auth",
            "bundled; my-auth;",
            "[\"bundled\", 'my-auth']",
            "{ bundled | my-auth }",
            "- bundled - my-auth",
            "bundled,\u{a0}my-auth\u{a0}",
            "bundled,\u{200b}my\u{2011}auth",
            "\u{201c}bundled\u{201d},\u{201c}my-auth\u{201d}",
            "bundled,my-auth,bundled,",
        ] {
            assert_eq!(intended_names(list), ["bundled", "my-auth"], "{list:?}");
        }
        assert!(intended_names(" , ").is_empty());
    }

    #[test]
    fn only_commas_and_blanks_around_them_separate() {
        for (list, name) in [
            ("bundled stamp", "bundled stamp"),
            ("bundled, [stamp]", "[stamp]"),
            ("bundled,stamp\u{a0}", "stamp\u{a0}"),
            ("bundled,stamp;", "stamp;"),
            ("'bundled',stamp", "'bundled'"),
            ("a,sta\u{200b}mp", "sta\u{200b}mp"),
        ] {
            assert_eq!(find_wrong_name(list), Some(name), "{list:?}");
        }
        for list in [
            "",
            "bundled , Stamp_2 ,\tacme.stamp",
            "bundled,größe",
            "${PLUGINS}",
            "{{ plugins }}",
            "a,,b",
        ] {
            assert_eq!(find_wrong_name(list), None, "{list:?}");
        }
    }

    #[test]
    fn custom_plugins_were_added_to_those_of_kong() {
        for (plugins, custom, expected) in [
            (None, "stamp", &["bundled", "stamp"][..]),
            (None, "stamp, audit", &["bundled", "stamp", "audit"]),
            (None, "", &["bundled"]),
            (
                Some("bundled,audit"),
                "stamp,audit",
                &["bundled", "audit", "stamp"],
            ),
            (Some("key-auth"), "stamp", &["key-auth", "stamp"]),
        ] {
            assert_eq!(
                names_without_custom_plugins(plugins, custom),
                expected,
                "{plugins:?} {custom:?}"
            );
        }
    }
}
