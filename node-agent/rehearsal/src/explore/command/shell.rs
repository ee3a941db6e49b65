//! Quotes the words of a report's curl command for a POSIX shell.
//!
//! The command shows `${KEY}` in place of a secret, and `$(printf …)` in place of the many zeros
//! that pad a value to a size. Encoding and quoting would break these shell expansions. So the
//! caller builds the request with placeholders such as `v731058294610000`, and [`Shell::quote`]
//! replaces them with the expansions at the end.

use std::collections::BTreeMap;

use crate::explore::sizes::ConfiguredPadding;

/// The first placeholder. All have the same length, and no real value has these digits.
const FIRST_PLACEHOLDER: u64 = 731_058_294_610_000;
/// Variables that the user's shell has already. A pasted command must not send their values.
const TAKEN_NAMES: [&str; 10] = [
    "HOME", "HOST", "HOSTNAME", "LANG", "PATH", "PWD", "TERM", "UID", "USER", "USERNAME",
];

#[derive(Debug, Default)]
pub struct Shell {
    /// Each placeholder with the shell's text that replaces it.
    expansions: Vec<(String, String)>,
    /// For each name of a variable, the value of each of its uses so far.
    values_by_name: BTreeMap<String, Vec<String>>,
}

impl Shell {
    /// Returns the placeholder for a secret `value`. It expands to a variable that is named after
    /// `source`, the place where the value comes from.
    pub fn hide(&mut self, source: &str, value: &str) -> String {
        let expansion = self.add_variable(source, value);
        // A number gets a placeholder without the letter, so that it stays a number in JSON.
        let is_number = value.parse::<serde_json::Number>().is_ok();
        self.add_placeholder(if is_number { "" } else { "v" }, expansion)
    }

    /// Returns `${KEY}` for the first value with that name. Another value gets the number of the
    /// use in which it first occurred, as in `${KEY_2}`.
    fn add_variable(&mut self, source: &str, value: &str) -> String {
        let name = name_variable(source);
        let values = self.values_by_name.entry(name.clone()).or_default();
        values.push(value.to_owned());
        match values.iter().position(|used| used == value) {
            None | Some(0) => format!("${{{name}}}"),
            Some(index) => format!("${{{name}_{}}}", index + 1),
        }
    }

    /// Returns the placeholder for `count` zeros. `printf %05d 0` prints five.
    pub fn generate_zeros(&mut self, count: usize) -> String {
        self.add_placeholder("v", format!("$(printf %0{count}d 0)"))
    }

    /// Returns the placeholder for zeros that fill a value up to a size from the plugin's
    /// configuration. That size may be secret, so the shell computes the count from a variable:
    /// `$((${MAX_KB}*1024-20))`, where 20 bytes are left for the text around the zeros.
    pub fn generate_configured_zeros(&mut self, padding: &ConfiguredPadding) -> String {
        let size = self.add_variable(&padding.source, &padding.number.to_string());
        let count = format!("$(({size}*{}-{}))", padding.unit, padding.fewer);
        self.add_placeholder("v", format!("$(printf %0{count}d 0)"))
    }

    /// Returns the placeholder for `word` in Base64. `word` may have placeholders itself.
    pub fn encode_base64(&mut self, word: &str) -> String {
        let quoted = self.quote(word);
        self.add_placeholder("v", format!(r"$(printf %s {quoted} | base64 | tr -d '\n')"))
    }

    fn add_placeholder(&mut self, prefix: &str, expansion: String) -> String {
        let number = FIRST_PLACEHOLDER + self.expansions.len() as u64;
        let placeholder = format!("{prefix}{number}");
        self.expansions.push((placeholder.clone(), expansion));
        placeholder
    }

    /// Quotes `word` for the shell, and expands its placeholders.
    pub fn quote(&self, word: &str) -> String {
        let has_placeholder = self
            .expansions
            .iter()
            .any(|(placeholder, _)| word.contains(placeholder.as_str()));
        let is_plain = word
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte));
        let is_safe_in_double_quotes = !word.contains(['"', '$', '`', '\\', '!']);
        if has_placeholder && is_safe_in_double_quotes {
            self.expand(format!("\"{word}\""), "", "")
        } else if is_plain {
            word.to_owned()
        } else {
            // A shell expands nothing in single quotes, so interrupt them: `'a'"${KEY}"'b'`.
            self.expand(format!("'{}'", word.replace('\'', r"'\''")), "'\"", "\"'")
        }
    }

    /// Replaces each placeholder with its expansion, between `opening` and `closing`.
    fn expand(&self, mut quoted: String, opening: &str, closing: &str) -> String {
        for (placeholder, expansion) in &self.expansions {
            let replacement = format!("{opening}{expansion}{closing}");
            quoted = quoted.replace(placeholder.as_str(), &replacement);
        }
        quoted
    }
}

fn name_variable(source: &str) -> String {
    let name = source
        .to_ascii_uppercase()
        .replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    let begins_with_letter = name.starts_with(|first: char| first.is_ascii_alphabetic());
    if begins_with_letter && !TAKEN_NAMES.contains(&name.as_str()) {
        name
    } else {
        format!("REQUEST_{name}")
    }
}
