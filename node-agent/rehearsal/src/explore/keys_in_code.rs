//! Keeps hard-coded API keys out of reports. A rehearsal sends constants from the plugin's code as
//! request values, and its report has more readers than the code, for example in a CI log.

use kctl_kong_config::secret::signs::names_secret;

use super::inputs::find_name;
use super::text::{Text, TextContent};
use crate::run::PluginInput;

/// Shorter values are switches such as `true`, or matches of a pattern.
const MIN_KEY_BYTES: usize = 6;
/// An alphanumeric word of this length that has a digit counts as a key, wherever it is sent.
const MIN_GENERATED_BYTES: usize = 12;

/// Marks `text` as a secret if it is a constant from the code that may be a key. `input` is the
/// place where it is sent, such as a header.
pub fn hide(input: &PluginInput, text: &mut Text) {
    if let TextContent::Constant(value) = &text.content
        && (is_sent_as_credential(input, value) || looks_generated(value))
    {
        text.content = TextContent::Secret {
            source: "a hard-coded key".into(),
            value: value.clone(),
        };
    }
}

fn is_sent_as_credential(input: &PluginInput, value: &str) -> bool {
    let without_scheme = value.rsplit(' ').next().unwrap_or(value);
    without_scheme.len() >= MIN_KEY_BYTES && find_name(input).is_some_and(names_secret)
}

fn looks_generated(value: &str) -> bool {
    let mut words = value.split(|sign: char| !sign.is_ascii_alphanumeric());
    words.any(|word| word.len() >= MIN_GENERATED_BYTES && word.contains(char::is_numeric))
}
