//! Masks secrets and other configured values in the messages of Kong and its plugins, so that any
//! user may read them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;
use serde::Deserialize;
use serde_json::Value;

use super::signs::{self, CREDENTIAL_FIELDS, compile};
use super::{Finder, MIN_DISTINCTIVE_BYTES, Secrets, mask_ranges};

/// A shorter value that is no secret, such as `1` or `on`, says nothing about a configuration.
const MIN_VALUE_BYTES: usize = 3;

/// The place of an error and Lua's own words for its cause. They quote only code, so they are
/// never masked.
static CODE_QUOTE: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r"(?x) [[:word:]./-]+ \.(?:lua|go) :[0-9]+ | bad\ argument\ \#[0-9]+\ to\ '[[:word:]]+'
    | attempt\ to\ [a-z\ ]{4,32} (?:'[[:word:]]+'\ \()? a\ [[:word:]]+\ value",
    )
});
/// For an error in Lua code from a configuration, Lua quotes the beginning of that code. No search
/// for whole values finds that, so it is always masked.
static CONFIGURED_CODE: LazyLock<Regex> = LazyLock::new(|| compile(r#"\[string ".*?"\]"#));

/// Text from Kong or from a plugin, which may quote any value. It cannot be formatted or
/// serialized, so it gets into a message, a log or a report only through a [`Masker`].
#[derive(Clone, Default, PartialEq, Eq, Hash, Deserialize)]
pub struct KongText(String);

impl<T: Into<String>> From<T> for KongText {
    fn from(text: T) -> Self {
        Self(text.into())
    }
}

impl fmt::Debug for KongText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KongText({} bytes)", self.0.len())
    }
}

impl KongText {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, phrase: &str) -> bool {
        self.0.contains(phrase)
    }

    /// The text with its secrets, for a parser. Wrap any part that a person will read again.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

/// Knows secrets, and the other configured values of each plugin. A report reaches the viewers of
/// all groups, so those values are masked too, but only in a text about their plugin.
#[derive(Clone, Debug, Default)]
pub struct Masker {
    secrets: Finder,
    values_by_plugin: BTreeMap<String, Finder>,
    spared: &'static [&'static str],
}

impl Masker {
    /// A masker that leaves these `phrases` readable, even if a value occurs within one.
    pub fn sparing(phrases: &'static [&'static str]) -> Self {
        Self {
            spared: phrases,
            ..Self::default()
        }
    }

    /// Also adds its parts that a plugin may quote alone, such as one line of a key.
    pub fn add_secret(&mut self, secret: &str) {
        self.secrets.add(secret);
        for part in signs::split_secret(secret).filter(|part| signs::looks_generated(part)) {
            self.secrets.add(&part);
        }
    }

    /// Adds the values of a plugin entity or a vault, or the secrets of a credential. `marked` has
    /// the secret fields of its `config`.
    pub fn add_entity(&mut self, entity: &Value, marked: &Secrets) {
        for secret in CREDENTIAL_FIELDS.iter().filter_map(|f| entity[f].as_str()) {
            self.add_secret(secret);
        }
        let plugin = entity["name"].as_str().unwrap_or_default();
        marked.classify(entity, |value, is_secret| {
            // A short secret occurs in other texts by chance, so it counts only for its plugin.
            if is_secret && value.len() >= MIN_DISTINCTIVE_BYTES {
                self.add_secret(value);
            } else if is_secret || value.len() >= MIN_VALUE_BYTES {
                let values = self.values_by_plugin.entry(plugin.to_owned());
                values.or_default().add(value);
            }
        });
    }

    /// Masks the secrets, and the values of the plugins that the text `is_about`. An unknown word
    /// is masked if it looks generated and has another sign of a secret, as in `token a1b2c3`.
    pub fn mask(&self, text: &KongText, is_about: impl Fn(&str) -> bool) -> String {
        self.mask_words(&text.0, is_about, |previous, word| {
            signs::names_secret(previous)
                || previous == "Basic"
                || !signs::find_embedded(word).is_empty()
        })
    }

    /// For a text that may quote secrets which this masker lacks. Masks all that looks generated.
    pub fn mask_in_doubt(&self, text: &KongText, is_about: impl Fn(&str) -> bool) -> String {
        self.mask_words(&text.0, is_about, |_, _| true)
    }

    /// A word that looks generated is masked if `is_suspect(previous_word, word)`.
    fn mask_words(
        &self,
        text: &str,
        is_about: impl Fn(&str) -> bool,
        is_suspect: fn(&str, &str) -> bool,
    ) -> String {
        let mut ranges = self.secrets.find(text);
        ranges.extend(CONFIGURED_CODE.find_iter(text).map(|code| code.range()));
        for (plugin, values) in &self.values_by_plugin {
            if is_about(plugin) {
                ranges.extend(values.find(text));
            }
        }
        let mut previous = "";
        for (start, word) in signs::split_words(text) {
            if signs::looks_generated(word) && is_suspect(previous, word) {
                ranges.push(start..start + word.len());
            }
            previous = word;
        }
        for spared in self.find_spared(text) {
            ranges.retain(|range| range.start < spared.start || range.end > spared.end);
        }
        mask_ranges(text, ranges)
    }

    /// The names of plugins, spared phrases and quotes of code. Nothing within one is masked.
    fn find_spared(&self, text: &str) -> Vec<Range<usize>> {
        let mut ranges = Vec::from_iter(CODE_QUOTE.find_iter(text).map(|code| code.range()));
        let plugins = self.values_by_plugin.keys().map(String::as_str);
        for phrase in plugins.chain(self.spared.iter().copied()) {
            let matches = text.match_indices(phrase);
            ranges.extend(matches.map(|(start, _)| start..start + phrase.len()));
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn know(config: &Value) -> Masker {
        let mut masker = Masker::default();
        let marked = Secrets::at(&["config.marked".to_owned()].into());
        masker.add_entity(&json!({"name": "gate", "config": config}), &marked);
        masker
    }

    #[test]
    fn secrets_are_masked_everywhere_and_other_values_in_texts_about_their_plugin() {
        let masker = know(&json!({
            "marked": "tulips", "api_key": "daisies", "tenant": "acme", "retries": 3,
            "add": ["Authorization: Bearer orchids"], "url": "https://app:lilies@db.test",
        }));
        let text = "tulips daisies orchids lilies acme 3".into();
        assert_eq!(masker.mask(&text, |_| false), "**** **** **** **** acme 3");
        assert_eq!(
            masker.mask(&text, |plugin| plugin == "gate"),
            "**** **** **** **** **** 3"
        );
    }

    #[test]
    fn an_error_keeps_its_place_and_luas_words() {
        let masker = know(&json!({"marked": ["a", "12", "handler", "value", "limit"]}));
        let error = "gate/handler.lua:12: attempt to index field 'limit' (a nil value)";
        assert_eq!(masker.mask_in_doubt(&error.into(), |_| true), error);
    }

    #[test]
    fn kongs_phrases_and_the_name_of_a_plugin_stay() {
        let mut masker = Masker::sparing(&["in 'config'"]);
        let entity = json!({"name": "my-auth", "config": {"from": ["config", "auth"]}});
        masker.add_entity(&entity, &Secrets::NONE);
        let text = "my-auth: in 'config': invalid value: auth".into();
        assert_eq!(
            masker.mask(&text, |_| true),
            "my-auth: in 'config': invalid value: ****"
        );
    }

    #[test]
    fn an_unknown_key_needs_a_sign_or_a_doubt() {
        let text = "order ord-4711 has the token 9f8e7d6c: 10.0.0.1:6379 refused it".into();
        let masker = Masker::default();
        assert_eq!(
            masker.mask(&text, |_| true),
            "order ord-4711 has the token ****: 10.0.0.1:6379 refused it"
        );
        assert_eq!(
            masker.mask_in_doubt(&text, |_| true),
            "order **** has the token ****: 10.0.0.1:6379 refused it"
        );
    }

    #[test]
    fn one_line_of_a_key_and_the_start_of_configured_code_are_masked() {
        let masker = know(&json!({"marked": "BEGIN KEY\nMIIEvQIBADANBg\nEND KEY"}));
        let text = r#"[string "local pin = 'four..."]:1: bad MIIEvQIBADANBg"#.into();
        assert_eq!(masker.mask(&text, |_| false), "****:1: bad ****");
    }
}
