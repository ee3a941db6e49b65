//! Replaces secrets and padding in a text with placeholders, and back. Padding is a long run of one
//! character, with which a generated request tests a limit on length.
//!
//! | Placeholder | Stands for |
//! |---|---|
//! | `${my-auth.key}`, `${my-auth.key\|url}` | A secret, plain or encoded |
//! | `${base64}…${end}`, `${base64url}…${end}` | The encoded text between them |
//! | `${3000 times 0}` | A repeated character |
//! | `${overlap 3}` | The secrets before and after it share three bytes |
//! | `${dollar}{` | `${` |

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::LazyLock;

use base64::engine::GeneralPurpose;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use kctl_kong_config::secret::mask_ranges;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;
use serde_json::Value;

use super::compile;
use super::requests::Missing;
use super::secrets::BehaviourSecrets;

/// Stands for a secret in an encoding that no placeholder can restore.
const ENCODED_SECRET: &str = "${encoded secret}";
/// Padding never makes a text longer than this.
const MAX_PADDED_BYTES: usize = 16 << 20;
const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

static ENCODINGS: [(&str, GeneralPurpose); 2] = [
    ("base64", BASE64_STANDARD),
    ("base64url", BASE64_URL_SAFE_NO_PAD),
];
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| compile(r"\$\{([^{}]*)\}"));
static BASE64_WORD: LazyLock<Regex> = LazyLock::new(|| compile(r"[A-Za-z0-9+/_-]{6,}={0,2}"));
/// [`crate::explore`] pads requests with these characters.
static PADDING: LazyLock<Regex> = LazyLock::new(|| compile("0{40,}|x{40,}"));

/// One way to write a secret.
pub(super) struct Spelling {
    /// The inside of its placeholder, such as `my-auth.key|url`.
    pub name: String,
    pub text: String,
}

/// A part of a text, and what replaces it.
type Replacement = (Range<usize>, String);

pub(super) fn list_spellings(name: &str, value: &str) -> Vec<Spelling> {
    let url = utf8_percent_encode(value, ESCAPED_IN_URL).to_string();
    let quoted = Value::from(value).to_string();
    let json = &quoted[1..quoted.len() - 1];
    let forms = [
        ("", value.to_owned()),
        ("|path", url.replace("%2F", "/")),
        ("|url", url),
        ("|json", json.to_owned()),
        ("|cjson", json.replace('/', r"\/")),
        ("|lower", value.to_lowercase()),
        ("|upper", value.to_uppercase()),
        ("|hex", hex::encode(value)),
        ("|base64", BASE64_STANDARD.encode(value)),
        ("|base64url", BASE64_URL_SAFE_NO_PAD.encode(value)),
    ];
    forms
        .into_iter()
        .map(|(suffix, text)| Spelling {
            name: format!("{name}{suffix}"),
            text,
        })
        .collect()
}

/// The names of the placeholders in `text`, without their encodings.
pub(super) fn list_names(text: &str) -> impl Iterator<Item = String> {
    PLACEHOLDER
        .captures_iter(text)
        .map(|found| remove_encoding(&found[1]).to_owned())
}

pub(super) fn remove_encoding(name: &str) -> &str {
    name.split_once('|').map_or(name, |(plain, _)| plain)
}

impl BehaviourSecrets {
    /// Replaces each secret with `****`.
    pub fn mask(&self, text: &str) -> String {
        let found = self.find_plain_and_encoded(text).into_iter();
        mask_ranges(text, found.map(|(range, _)| range).collect())
    }

    /// Replaces secrets and padding with placeholders.
    pub(super) fn hide(&self, text: &str) -> String {
        replace(text, self.find_plain_and_encoded(text), shorten_padding)
    }

    /// Finds the secrets in `text`, and the Base64 words that contain one once they are decoded.
    pub(super) fn find_plain_and_encoded(&self, text: &str) -> Vec<Replacement> {
        let base64_words = BASE64_WORD
            .find_iter(text)
            .filter_map(|word| Some((word.range(), self.hide_encoded(word.as_str())?)));
        // Of two replacements with the same range, `replace` applies the first.
        base64_words.chain(self.find_spellings(text)).collect()
    }

    /// Undoes [`Self::hide`], with the present values.
    pub(super) fn fill(&self, text: &str) -> Result<String, Missing> {
        let mut filled = String::new();
        // After `${base64}`: its engine, and where the text to encode begins in `filled`.
        let mut open_encoding = None;
        let mut plain_parts = PLACEHOLDER.split(text);
        for placeholder in PLACEHOLDER.captures_iter(text) {
            filled.extend(plain_parts.next());
            let name = &placeholder[1];
            if let Some((_, engine)) = ENCODINGS.iter().find(|(known, _)| *known == name) {
                open_encoding = Some((engine, filled.len()));
            } else if name == "end"
                && let Some((engine, start)) = open_encoding.take()
            {
                let plain = filled.split_off(start);
                filled += &engine.encode(plain);
            } else if let Some(shared_bytes) = parse_overlap(name) {
                // Drop the bytes that the next secret repeats. A secret may be shorter by now, so
                // stay within the text that is being encoded.
                let start = open_encoding.map_or(0, |(_, start)| start);
                let end = filled.len().saturating_sub(shared_bytes).max(start);
                while filled.len() > end {
                    filled.pop();
                }
            } else {
                let room = MAX_PADDED_BYTES.saturating_sub(filled.len());
                filled += &self
                    .expand_placeholder(name, room)
                    .ok_or_else(|| Missing::Value(name.to_owned()))?;
            }
        }
        filled.extend(plain_parts);
        Ok(filled)
    }

    /// The text for a placeholder. `None` if it is unknown, or is padding of more than `room`
    /// bytes.
    fn expand_placeholder(&self, name: &str, room: usize) -> Option<String> {
        if name == "dollar" {
            return Some("$".into());
        }
        if let Some(spelling) = self.spellings.iter().find(|spelling| spelling.name == name) {
            return Some(spelling.text.clone());
        }
        let (count, character) = parse_padding(name)?;
        (character.len() == 1 && count <= room).then(|| character.repeat(count))
    }

    /// Finds each secret in `text`, with the placeholder for its spelling. The finder also matches
    /// forms that [`list_spellings`] lacks, such as mixed case. Those become [`ENCODED_SECRET`].
    fn find_spellings(&self, text: &str) -> Vec<Replacement> {
        let ranges = self.finder.find_words(text, is_word).into_iter();
        let to_replacement = |range: Range<usize>| {
            // The `=` at the end of Base64 belong to the secret, because they depend on its length.
            let equals_signs = text[range.end..].bytes().take_while(|byte| *byte == b'=');
            let with_equals_signs = range.start..range.end + equals_signs.count();
            let with_placeholder = |range: &Range<usize>| {
                let mut spellings = self.spellings.iter();
                let spelling = spellings.find(|spelling| spelling.text == text[range.clone()])?;
                Some((range.clone(), format!("${{{}}}", spelling.name)))
            };
            let named = with_placeholder(&with_equals_signs).or_else(|| with_placeholder(&range));
            named.unwrap_or((with_equals_signs, ENCODED_SECRET.into()))
        };
        ranges.map(to_replacement).collect()
    }

    /// `None` unless `word` is Base64 with a secret inside, as in a login or a JWT.
    fn hide_encoded(&self, word: &str) -> Option<String> {
        ENCODINGS.iter().find_map(|(name, engine)| {
            let decoded = String::from_utf8(engine.decode(word).ok()?).ok()?;
            let secrets = self.find_spellings(&decoded);
            if secrets.is_empty() {
                return None;
            }
            let hidden = replace(&decoded, secrets, escape);
            Some(format!("${{{name}}}{hidden}${{end}}"))
        })
    }
}

/// Whether a match is a whole word, given the text around it. A short secret counts only then.
///
/// It looks past an adjacent `x`, because generated requests add one to a secret to test a near
/// miss. It also looks past dots after the match: `abc.` ends a word, but `abc.com` does not.
fn is_word(before: &[u8], after: &[u8]) -> bool {
    let before = before.iter().rfind(|byte| **byte != b'x');
    let mut after = after.iter().skip_while(|byte| **byte == b'x');
    let neighbours = [before, after.find(|byte| **byte != b'.')];
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_".contains(byte);
    !neighbours.into_iter().flatten().any(is_in_word)
}

fn parse_overlap(name: &str) -> Option<usize> {
    name.strip_prefix("overlap ")?.parse().ok()
}

fn parse_padding(name: &str) -> Option<(usize, &str)> {
    let (count, character) = name.split_once(" times ")?;
    Some((count.parse().ok()?, character))
}

pub(super) fn count_padding_bytes(text: &str) -> usize {
    list_names(text)
        .filter_map(|name| parse_padding(&name).map(|(count, _)| count))
        .fold(0, usize::saturating_add)
}

fn shorten_padding(text: &str) -> String {
    let runs = PADDING.find_iter(text).map(|run| {
        let character = &run.as_str()[..1];
        (run.range(), format!("${{{} times {character}}}", run.len()))
    });
    replace(text, runs.collect(), escape)
}

fn escape(text: &str) -> String {
    text.replace("${", "${dollar}{")
}

/// Whether one of `ranges` starts where `part` does, and reaches at least as far. They are sorted
/// by their start, then longest first.
fn is_covered(ranges: &[Range<usize>], part: Range<usize>) -> bool {
    let longest = ranges.partition_point(|range| range.start < part.start);
    ranges
        .get(longest)
        .is_some_and(|range| range.start == part.start && range.end >= part.end)
}

/// Applies `replacements`, and `convert_gap` to the text between them. Skips a replacement if
/// others cover its text, and writes `${overlap N}` if they cover only its start.
fn replace(
    text: &str,
    mut replacements: Vec<Replacement>,
    convert_gap: fn(&str) -> String,
) -> String {
    replacements.sort_by_key(|(range, _)| (range.start, Reverse(range.end)));
    let mut result = String::new();
    let mut replaced_until = 0;
    let ranges = Vec::from_iter(replacements.iter().map(|(range, _)| range.clone()));
    for (range, replacement) in replacements {
        // A secret such as `000000` matches at each byte of a run of zeros. Skip a match that
        // overlaps the replaced text if a later match covers its rest.
        let overlaps = range.start < replaced_until;
        if range.end <= replaced_until
            || (overlaps && is_covered(&ranges, replaced_until..range.end))
        {
            continue;
        }
        if overlaps {
            result += &format!("${{overlap {}}}", replaced_until - range.start);
        } else {
            result += &convert_gap(&text[replaced_until..range.start]);
        }
        result += &replacement;
        replaced_until = range.end;
    }
    result + &convert_gap(&text[replaced_until..])
}
