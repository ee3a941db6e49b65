//! Quotes the words of a report's curl command for a POSIX shell.
//!
//! The command shows `${KEY}` in place of a secret, and `$(printf …)` in place of the many zeros
//! that pad a value to a size. Encoding and quoting would break these shell expansions. So the
//! caller builds the request with placeholders such as `v731058294610000`, and [`Shell::quote`]
//! replaces them with the expansions at the end.

use crate::explore::sizes::ConfiguredPadding;

/// The first placeholder. All have the same length, and no real value has these digits.
const FIRST_PLACEHOLDER: u64 = 731_058_294_610_000;
/// A shell has set these, and a pasted command must not send their values.
const TAKEN_NAMES: [&str; 10] = [
    "HOME", "HOST", "HOSTNAME", "LANG", "PATH", "PWD", "TERM", "UID", "USER", "USERNAME",
];

#[derive(Debug, Default)]
pub struct Shell {
    /// Each placeholder with its expansion.
    expansions: Vec<(String, String)>,
    /// The name and value of each variable. Further values for a name get `NAME_2`, and so on.
    variables: Vec<(String, String)>,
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

    /// Returns the variable's expansion, such as `${KEY}`. A repeated name and value give the same
    /// one.
    fn add_variable(&mut self, source: &str, value: &str) -> String {
        let name = name_variable(source);
        let same_name = self.variables.iter().filter(|(other, _)| *other == name);
        let earlier_values = same_name.take_while(|(_, other)| other != value);
        let expansion = match earlier_values.count() + 1 {
            1 => format!("${{{name}}}"),
            number => format!("${{{name}_{number}}}"),
        };
        self.variables.push((name, value.to_owned()));
        expansion
    }

    /// Returns the placeholder for `count` zeros. `printf %05d 0` prints five.
    pub fn generate_zeros(&mut self, count: usize) -> String {
        self.add_placeholder("v", format!("$(printf %0{count}d 0)"))
    }

    /// As [`Self::generate_zeros`], if the count follows from a number in the plugin's
    /// configuration. A variable hides that number, so the shell computes the count, as in
    /// `$((${MAX_KB}*1024-20))`. The subtraction leaves room for the text around the zeros.
    pub fn generate_configured_zeros(&mut self, padding: &ConfiguredPadding) -> String {
        let number = self.add_variable(&padding.source, &padding.number.to_string());
        let count = format!("$(({number}*{}-{}))", padding.unit, padding.fewer);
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
