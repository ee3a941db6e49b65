//! Lists request values that get past the parsers in a plugin's code: texts that match its
//! patterns, and credentials of the form `user:password`.
//!
//! An input is something that the plugin has read, such as a header, and an edit gives it another
//! value. [`Choices`] supplies the material: the `constants` of the plugin's code, and its
//! `configured` values. A [`Text`] describes a value, and `spell` turns it into a string.

use super::choices::{Choices, is_authorization};
use super::edit::RequestEdit;
use super::inputs::{find_name, is_named_by_client};
use super::text::{Text, TextContent};
use crate::run::PluginInput;

/// How many configured values are tried as a user or a password. Each is paired with all others.
const MAX_LOGIN_PARTS: usize = 3;
/// Parts of the names of fields that hold a part of a credential.
const LOGIN_WORDS: [&str; 6] = ["user", "login", "client", "pass", "secret", "key"];

/// Sets `input` to texts that match the code's patterns. `prefix` is what precedes the input's
/// present value, such as `Bearer `, or is empty.
pub fn list_edits(choices: &Choices, input: &PluginInput, prefix: &str) -> Vec<RequestEdit> {
    // One matching text for each pattern in the plugin's code.
    let matches = &choices.constants.matches;
    if *input == PluginInput::Path {
        // Try each match as the whole path, and appended to the path (`Set`).
        return matches
            .iter()
            .filter(|text| text.spell(None).starts_with('/'))
            .flat_map(|text| {
                [
                    RequestEdit::WholePath(text.clone()),
                    RequestEdit::Set(text.clone()),
                ]
            })
            .collect();
    }
    // Of the other inputs, only those with a name get matches, such as one header or one field.
    if find_name(input).is_none() {
        return Vec::new();
    }
    let mut texts = matches.clone();
    // A pattern with a colon probably parses `user:password`. Try `PART:x` and `x:PART`.
    // Only a client sends credentials, so skip the replies of upstreams and services.
    if is_named_by_client(input) && matches.iter().any(|text| text.spell(None).contains(':')) {
        for part in list_login_parts(choices) {
            texts.extend([part.with_suffix(":x"), part.with_prefix("x:")]);
        }
    }
    // `!MATCH` and `MATCH!` show whether a pattern is still anchored at each end.
    texts.extend(
        matches
            .iter()
            .flat_map(|text| [text.with_prefix("!"), text.with_suffix("!")]),
    );
    let mut edits = Vec::new();
    for text in texts {
        if !prefix.is_empty() {
            edits.push(RequestEdit::Set(text.with_prefix(prefix)));
        }
        edits.push(RequestEdit::Set(text));
    }
    edits
}

/// If the code mentions Basic authentication, pairs an invented word and the configured values as
/// user and password, in both orders.
pub fn list_logins(choices: &Choices, input: &PluginInput) -> Vec<RequestEdit> {
    let mut prefixes = choices.constants.prefixes.iter().cloned();
    let mut words = choices.constants.values.iter().map(|text| text.spell(None));
    let is_basic = |word: String| word.trim().eq_ignore_ascii_case("basic");
    let knows_basic = prefixes.any(is_basic) || words.any(is_basic);
    if !is_authorization(input) || !knows_basic {
        return Vec::new();
    }
    let mut login_parts = vec![Text::from(TextContent::Word)];
    login_parts.extend(list_login_parts(choices));
    let mut logins = Vec::new();
    for (position, one) in login_parts.iter().enumerate() {
        for other in &login_parts[position + 1..] {
            logins.push(RequestEdit::Set(Text::of_login(other.clone(), one.clone())));
            logins.push(RequestEdit::Set(Text::of_login(one.clone(), other.clone())));
        }
    }
    logins
}

/// The configured values that are most likely a user or a password, judged by their fields' names.
fn list_login_parts(choices: &Choices) -> Vec<Text> {
    let mut login_parts = choices.configured.clone();
    // `false` sorts first, so this puts the likely ones in front.
    login_parts.sort_by_key(|text| !is_named_like_login_part(text));
    login_parts.truncate(MAX_LOGIN_PARTS);
    login_parts
}

fn is_named_like_login_part(text: &Text) -> bool {
    // Every configured value counts as a secret. Its `source` is its field, such as `config.key`.
    let TextContent::Secret { source, .. } = &text.content else {
        return false;
    };
    LOGIN_WORDS.iter().any(|word| source.contains(word))
}
