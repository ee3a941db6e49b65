//! Masks secrets and other configured values in the messages of Kong and its plugins, so that any
//! user may read them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::signs::{self, CREDENTIAL_FIELDS, compile};
use super::{Finder, MIN_DISTINCTIVE_BYTES, Secrets, ValueKind, mask_ranges};

/// A shorter value that is no secret, such as `1` or `on`, says nothing about a configuration.
const MIN_VALUE_BYTES: usize = 3;

/// The place of an error and Lua's own words for its cause. They quote only code, so they are
/// never masked.
static CODE_QUOTE: LazyLock<Regex> = LazyLock::new(|| compile(include_str!("code_quotes.regex")));
/// Further words of Lua, Kong, Postgres, Go and the system, which remain of a text in doubt.
static FIXED_WORDS: LazyLock<Regex> = LazyLock::new(|| compile(include_str!("fixed_words.regex")));
/// For an error in Lua code from a configuration, Lua quotes the beginning of that code. No search
/// for whole values finds that, so it is always masked.
static CONFIGURED_CODE: LazyLock<Regex> = LazyLock::new(|| compile(r#"\[string ".*?"\]"#));

/// The value of a client's header that has several parts, as a line or in JSON.
static LOGIN_HEADER: LazyLock<Regex> = LazyLock::new(|| {
    compile(r#"(?i-u:cookie|authorization)(?:":\s*"((?:[^"\\]|\\.)+)|: ((?:\S+ )?[^\s=]+=.*))"#)
});

/// Several cookies, as a client sends them.
static COOKIES: LazyLock<Regex> =
    LazyLock::new(|| compile(r"[[:word:].-]+=[^\s;]*(?:; [[:word:].-]+=[^\s;]*)+"));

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
    /// Words that anybody may know: Kong's phrases, the names of plugins and headers, and defaults.
    public: BTreeSet<String>,
}

impl Masker {
    /// A masker that leaves these `phrases` readable, even if a value occurs within one.
    pub fn sparing(phrases: &[&str]) -> Self {
        Self {
            public: phrases.iter().map(ToString::to_string).collect(),
            ..Self::default()
        }
    }

    /// Also adds its parts that a plugin may quote alone, such as one line of a key.
    pub fn add_secret(&mut self, secret: &str) {
        self.secrets.add(secret);
        let url_parts = signs::split_url(secret).map(str::to_owned);
        let parts = signs::split_secret(secret).chain(url_parts);
        for part in parts.filter(|part| signs::looks_generated(part)) {
            self.secrets.add(&part);
        }
    }

    /// Makes the values of a schema's default `config` public: they are part of the plugin's code.
    pub fn add_defaults(&mut self, config: &Value, marked: &Secrets) {
        marked.classify(&json!({ "config": config }), |value, kind| {
            // A schema may draw a random default for a secret.
            if kind != ValueKind::Secret || !signs::looks_generated(value) {
                self.add_public(value);
            }
        });
    }

    fn add_public(&mut self, word: &str) {
        if word.len() >= MIN_VALUE_BYTES {
            self.public.insert(word.to_owned());
        }
    }

    pub fn secrets(&self) -> &BTreeSet<String> {
        self.secrets.values()
    }

    /// Adds the values of a plugin entity or a vault, or the secrets of a credential. `marked` has
    /// the secret fields of its `config`.
    pub fn add_entity(&mut self, entity: &Value, marked: &Secrets) {
        for secret in CREDENTIAL_FIELDS.iter().filter_map(|f| entity[f].as_str()) {
            self.add_secret(secret);
        }
        let plugin = entity["name"].as_str().unwrap_or_default();
        self.add_public(plugin);
        marked.classify(entity, |value, kind| {
            match kind {
                ValueKind::Name => self.add_public(value),
                ValueKind::Secret if value.len() >= MIN_DISTINCTIVE_BYTES => self.add_secret(value),
                ValueKind::Plain if value.len() < MIN_VALUE_BYTES => {}
                // A short secret occurs in other texts by chance, so it counts only for its plugin.
                ValueKind::Plain | ValueKind::Secret => self.add_value(plugin, value),
            }
            signs::split_url(value).for_each(|part| self.add_value(plugin, part));
        });
    }

    fn add_value(&mut self, plugin: &str, value: &str) {
        let values = self.values_by_plugin.entry(plugin.to_owned());
        values.or_default().add(value);
    }

    /// Masks the secrets, and the values of the plugins that the text `is_about`. A client's token
    /// is unknown, so a word is also masked if it has the signs of one, as in `token a1b2c3`.
    pub fn mask(&self, text: &KongText, is_about: impl Fn(&str) -> bool) -> String {
        mask_ranges(&text.0, self.find(&text.0, is_about))
    }

    /// Masks only the known secrets, in a text that consists of names.
    pub fn mask_names(&self, text: &str) -> String {
        mask_ranges(text, self.drop_public(text, self.secrets.find(text)))
    }

    /// For a text that may quote values which this masker lacks. Keeps only the place of an error,
    /// public words, and those of Lua, Kong and Postgres.
    pub fn mask_in_doubt(&self, text: &KongText, is_about: impl Fn(&str) -> bool) -> String {
        let text = text.expose();
        let mut allowed = self.find_public(text);
        allowed.extend(FIXED_WORDS.find_iter(text).map(|words| words.range()));
        let mut ranges = self.find(text, is_about);
        // Whether the previous word is masked. Then the new word joins its range.
        let mut is_in_run = false;
        for (start, word) in signs::split_words(text) {
            let end = start + word.len();
            let is_allowed = allowed.iter().any(|it| it.start <= start && end <= it.end);
            match ranges.last_mut() {
                _ if is_allowed => {}
                Some(run) if is_in_run => run.end = end,
                _ => ranges.push(start..end),
            }
            is_in_run = !is_allowed;
        }
        mask_ranges(text, ranges)
    }

    fn find(&self, text: &str, is_about: impl Fn(&str) -> bool) -> Vec<Range<usize>> {
        let mut ranges = self.secrets.find(text);
        ranges.extend(CONFIGURED_CODE.find_iter(text).map(|code| code.range()));
        ranges.extend(COOKIES.find_iter(text).map(|cookies| cookies.range()));
        for header in LOGIN_HEADER.captures_iter(text) {
            ranges.extend(header.iter().skip(1).flatten().map(|value| value.range()));
        }
        for (plugin, values) in &self.values_by_plugin {
            if is_about(plugin) {
                ranges.extend(values.find(text));
            }
        }
        let mut previous = "";
        for (start, word) in signs::split_words(text) {
            if signs::looks_generated(word) && has_sign(previous, word) {
                ranges.push(start..start + word.len());
            }
            previous = word;
        }
        self.drop_public(text, ranges)
    }

    /// Drops the ranges that lie within a public word or a quote of code.
    fn drop_public(&self, text: &str, mut ranges: Vec<Range<usize>>) -> Vec<Range<usize>> {
        for public in self.find_public(text) {
            ranges.retain(|range| range.start < public.start || range.end > public.end);
        }
        ranges
    }

    fn find_public(&self, text: &str) -> Vec<Range<usize>> {
        let mut ranges = Vec::from_iter(CODE_QUOTE.find_iter(text).map(|code| code.range()));
        for word in &self.public {
            let matches = text.match_indices(word);
            ranges.extend(matches.map(|(start, _)| start..start + word.len()));
        }
        ranges
    }
}

/// Whether `word`, or the `previous` one, says that it is a secret.
fn has_sign(previous: &str, word: &str) -> bool {
    signs::names_secret(previous) || previous == "Basic" || !signs::find_embedded(word).is_empty()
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
    fn an_unknown_word_is_masked_if_it_has_a_sign() {
        let text = "order ord-4711 has the token 9f8e7d6c: 10.0.0.1:6379 refused it".into();
        assert_eq!(
            Masker::default().mask(&text, |_| true),
            "order ord-4711 has the token ****: 10.0.0.1:6379 refused it"
        );
    }

    #[test]
    fn all_parts_of_a_clients_cookie_or_login_are_masked() {
        for (text, shown) in [
            ("bad Cookie: theme=dark; sid=lynx", "bad Cookie: ****"),
            ("got theme=dark; sid=lynx today", "got **** today"),
            (
                r#"{"authorization":"Digest response=\"lynx\"","a":1}"#,
                r#"{"authorization":"****","a":1}"#,
            ),
            (
                "invalid cookie: no signature",
                "invalid cookie: no signature",
            ),
        ] {
            assert_eq!(Masker::default().mask(&text.into(), |_| true), shown);
        }
    }

    #[test]
    fn in_doubt_only_fixed_words_remain() {
        for (text, shown) in [
            ("a.lua:3: login failed with sunshine", "a.lua:3: ****"),
            (
                "db 10.0.0.1: connection refused",
                "****: connection refused",
            ),
            ("attempt to login with sunshine a nil value", "****"),
            ("timeouts", "****"),
            (
                r#"ERROR: could not create unique index "by_key" Key (key, n)=(lynx, 1) is duplicated."#,
                r#"ERROR: could not create unique index "by_key" Key (****) is duplicated."#,
            ),
            (
                r#"ERROR: invalid input syntax for type integer: "lynx""#,
                r#"ERROR: invalid input syntax for type integer: "****""#,
            ),
            (
                r#"relation "keys" violates check constraint "c" Failing row contains (1, lynx)."#,
                r#"relation "keys" violates check constraint "c" Failing row contains (****)."#,
            ),
        ] {
            let masked = Masker::default().mask_in_doubt(&text.into(), |_| true);
            assert_eq!(masked, shown);
        }
    }

    #[test]
    fn defaults_and_the_names_of_headers_stay_unless_they_are_random() {
        let defaults = json!({"cookie": "session", "secret": "r4ndomByte5"});
        let mut masker = know(&defaults);
        masker.add_entity(
            &json!({"name": "gate", "config": {"header_name": "x-shop"}}),
            &Secrets::NONE,
        );
        masker.add_defaults(&defaults, &Secrets::NONE);
        assert_eq!(
            masker.mask(&"session_name, x-shop, r4ndomByte5".into(), |_| true),
            "session_name, x-shop, ****"
        );
    }

    #[test]
    fn the_path_of_a_configured_url_is_masked_without_its_host() {
        let masker = know(&json!({"marked": "https://hooks.test/in/badgerlamp?x=1"}));
        assert_eq!(
            masker.mask(&"POST /in/badgerlamp answered 404".into(), |_| true),
            "POST /in/**** answered 404"
        );
    }

    #[test]
    fn one_line_of_a_key_and_the_start_of_configured_code_are_masked() {
        let masker = know(&json!({"marked": "BEGIN KEY\nMIIEvQIBADANBg\nEND KEY"}));
        let text = r#"[string "local pin = 'four..."]:1: bad MIIEvQIBADANBg"#.into();
        assert_eq!(masker.mask(&text, |_| false), "****:1: bad ****");
    }
}
