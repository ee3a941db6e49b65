//! Replaces dates, random ids, memory addresses and paths in recorded values, so that a saved file
//! matches a run on another day or in another directory. Patterns find them, because repeating a
//! request does not reveal every varying value: two runs within seconds have the same date.
//!
//! The `convert_*` methods hide secrets first, and the `stabilize_*` methods do not.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::secrets::BehaviourSecrets;
use super::{Recording, compile};

/// A longer value is saved as its size and digest.
const MAX_VALUE_BYTES: usize = 1000;
const DIGEST_BYTES: usize = 6;

static TIME: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r"(?x-u) \b (?:
      # A date as in ISO 8601, with or without separators.
      20\d\d (?: [-/.] [01]\d [-/.] [0-3]\d | [01]\d [0-3]\d | - (?:0\d|1[0-2]) )
        (?: [T\x20]? \d\d (?: :? \d\d ){0,2} (?:\.\d+)? (?: Z | [+-]\d\d:?\d\d )? )?
      # As in HTTP, a cookie or nginx's log.
    | (?: [A-Z][a-z]{2,8} ,\x20 )? \d\d [-/\x20] [A-Z][a-z]{2} [-/\x20] \d{2,4}
      # As from os.date.
    | (?: [A-Z][a-z]{2} \x20+ ){2} \d\d? \x20 [\d:]{8} \x20 \d{4}
    | \d\d / \d\d / \d{2,4} | \d\d [.-] \d\d [.-] 20\d\d
    | (?: Mon | Tues | Wednes | Thurs | Fri | Satur | Sun ) day
    | [0-2]\d : [0-5]\d (?: : [0-5]\d (?:\.\d+)? )?
      # Seconds since 1970, or their fractions.
    | (?: 1[7-9] | 2[0-4] ) \d{8} (?:\d{3}){0,3} (?:\.\d+)?
    ) \b",
    )
});
/// A random UUID. `correlation-id` appends a counter.
static UUID: LazyLock<Regex> = LazyLock::new(|| {
    compile(r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}(?:#[0-9]+)?")
});
/// Such as `/tmp/x/handler.lua:12`. Only the name of the file is kept.
static LUA_POSITION: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"(?:[^\s"'{}]*/)?([\w-]+\.lua):[0-9]+"#));
static PLUGINS_DIR: LazyLock<Regex> = LazyLock::new(|| compile(r#"[^\s"'{}]*/kong/plugins/"#));
static ADDRESS: LazyLock<Regex> = LazyLock::new(|| compile(r"0x[0-9a-f]{8,}"));

pub(super) struct Stabilizer<'a> {
    secrets: &'a BehaviourSecrets,
    /// The text of Kong's declarative configuration, the requests and the constants in the plugins'
    /// code. A date or an id from there does not vary, so it is kept.
    input_texts: String,
}

impl<'a> Stabilizer<'a> {
    pub fn new(recording: &Recording<'a>) -> Self {
        let declarative_config = recording.plan.document.to_string();
        let mut texts = vec![declarative_config.as_str()];
        for request in &recording.plan.requests {
            texts.extend([request.head.path.as_str(), request.body.as_str()]);
            texts.extend(request.head.headers.iter().map(|(_, value)| value.as_str()));
        }
        for file in recording.run.sources.values().flat_map(BTreeMap::values) {
            texts.extend(file.constants.iter().map(|constant| constant.text.as_str()));
        }
        Self {
            secrets: recording.secrets,
            input_texts: texts.join("\n"),
        }
    }

    /// Whether `text` occurs in the inputs of the run, and so counts as constant.
    pub fn is_given(&self, text: &str) -> bool {
        self.input_texts.contains(text)
    }

    /// Hides the secrets in `value`, and then stabilizes it.
    pub fn convert_value(&self, value: &str) -> String {
        self.stabilize_value(&self.hide(value))
    }

    /// Like [`Self::stabilize_text`], but also sorts fields, and replaces a long or binary value by
    /// its digest. The caller must have hidden the secrets.
    pub fn stabilize_value(&self, value: &str) -> String {
        let text = sort_fields(&self.stabilize_text(value));
        if text.len() > MAX_VALUE_BYTES || text.contains(char::REPLACEMENT_CHARACTER) {
            return format!("${{about {} bytes, digest {}}}", text.len(), digest(&text));
        }
        text
    }

    /// Keeps the first line, without the words that may be ids, counts or paths.
    pub fn convert_error(&self, error: &str) -> String {
        let text = self.convert_text(error);
        let words = text.lines().next().unwrap_or_default().split(' ');
        let may_vary = |word: &str| word.contains('/') || word.contains(char::is_numeric);
        Vec::from_iter(words.map(|word| if may_vary(word) { "…" } else { word })).join(" ")
    }

    pub fn convert_text(&self, text: &str) -> String {
        self.stabilize_text(&self.hide(text))
    }

    pub fn hide(&self, text: &str) -> String {
        self.secrets.hide(text)
    }

    pub fn stabilize_text(&self, text: &str) -> String {
        let text = LUA_POSITION.replace_all(text, "$1");
        let text = PLUGINS_DIR.replace_all(&text, "kong/plugins/");
        let text = self.replace_unless_given(&text, &UUID, "${uuid}");
        let text = self.replace_unless_given(&text, &ADDRESS, "${address}");
        self.replace_unless_given(&text, &TIME, "${time}")
    }

    fn replace_unless_given(&self, text: &str, pattern: &Regex, placeholder: &str) -> String {
        let choose = |found: &Captures<'_>| {
            if self.is_given(&found[0]) {
                found[0].to_owned()
            } else {
                placeholder.to_owned()
            }
        };
        pattern.replace_all(text, choose).into_owned()
    }
}

pub(super) fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text.as_bytes())[..DIGEST_BYTES])
}

/// Sorts a JSON object, or a list such as `b=1&a=2`. Plugins build those from Lua tables, whose
/// order differs in each process.
fn sort_fields(text: &str) -> String {
    if let Ok(mut object @ Value::Object(_)) = serde_json::from_str::<Value>(text) {
        object.sort_all_objects();
        return object.to_string();
    }
    // A space suggests prose. A bracket or an open quote suggests a split within a nested value.
    let is_list_item = |item: &&str| {
        !item.contains([' ', '{', '}', '[', ']']) && item.matches('"').count().is_multiple_of(2)
    };
    for separator in ["&", ",", ";"] {
        let mut items = Vec::from_iter(text.split(separator));
        if items.len() > 1 && items.iter().all(is_list_item) {
            items.sort_unstable();
            return items.join(separator);
        }
    }
    text.to_owned()
}
