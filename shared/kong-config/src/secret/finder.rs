//! Finds values in a text, also where the text has them encoded.
//!
//! It decodes the text in each usual way, and searches the results. To search for the encoded
//! values instead would take a dozen patterns for each, and still miss some spellings.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::sync::{LazyLock, OnceLock};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use percent_encoding::percent_decode;
use regex::bytes::Regex;
use serde::{Deserialize, Serialize};

use super::mask_ranges;

/// A shorter value counts only as a word of its own, because other words contain it by chance.
pub const MIN_DISTINCTIVE_BYTES: usize = 6;
/// Any word can be read as Base64 or hex, and then matches a value below this length by chance.
const MIN_ENCODED_BYTES: usize = 4;
const BASE64_BITS: u32 = 6;
const HEX_BITS: u32 = 4;
const BASE64_DIGITS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

static URL_ESCAPE: LazyLock<Regex> = LazyLock::new(|| compile("%[[:xdigit:]]{2}"));
/// The optional first part is for a surrogate pair, which must be decoded as one escape.
static JSON_ESCAPE: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"(\\u[dD][89abAB]..)?\\u[[:xdigit:]]{4}|\\["\\/bfnrt]"#));

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// A set of values. It ignores the case of ASCII letters.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Finder {
    values: BTreeSet<String>,
    #[serde(skip)]
    automaton: OnceLock<AhoCorasick>,
}

impl fmt::Debug for Finder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Finder({} values)", self.values.len())
    }
}

impl FromIterator<String> for Finder {
    fn from_iter<I: IntoIterator<Item = String>>(values: I) -> Self {
        let mut finder = Self::default();
        values.into_iter().for_each(|value| finder.add(&value));
        finder
    }
}

impl Finder {
    pub fn add(&mut self, value: &str) {
        if !value.trim().is_empty() && self.values.insert(value.to_owned()) {
            // The next search builds it anew.
            self.automaton.take();
        }
    }

    pub fn values(&self) -> &BTreeSet<String> {
        &self.values
    }

    pub fn mask(&self, text: &str) -> String {
        mask_ranges(text, self.find(text))
    }

    /// The parts of `text` that have a value: plain, escaped for a URL or for JSON, in Base64 or in
    /// hex. They may overlap.
    pub fn find(&self, text: &str) -> Vec<Range<usize>> {
        self.find_words(text, |before, after| {
            let mut neighbours = before.last().into_iter().chain(after.first());
            !neighbours.any(u8::is_ascii_alphanumeric)
        })
    }

    /// As [`Self::find`]. A short value counts only if `is_word` accepts the bytes before and after
    /// it.
    pub fn find_words(&self, text: &str, is_word: fn(&[u8], &[u8]) -> bool) -> Vec<Range<usize>> {
        if self.values.is_empty() {
            return Vec::new();
        }
        let automaton = self.automaton.get_or_init(|| self.build_automaton());
        let mut ranges = Vec::new();
        let mut search = |reading: &Reading, min_bytes: usize| {
            for found in automaton.find_overlapping_iter(&reading.bytes) {
                let before = &reading.bytes[..found.start()];
                let after = &reading.bytes[found.end()..];
                let is_short_word = found.len() >= min_bytes && is_word(before, after);
                if found.len() >= MIN_DISTINCTIVE_BYTES || is_short_word {
                    ranges.push(reading.locate(found.range()));
                }
            }
        };
        // Unescape before and after decoding, to cover Base64 in a URL, and JSON in Base64.
        for plain in Reading::of(text).and_unescaped() {
            let any_length = 0;
            search(&plain, any_length);
            for decoded in plain.decode_digits().flat_map(Reading::and_unescaped) {
                search(&decoded, MIN_ENCODED_BYTES);
            }
        }
        ranges
    }

    fn build_automaton(&self) -> AhoCorasick {
        // A form writes a space as `+`, which cannot be decoded without harm to Base64.
        let with_spaces = self.values.iter().filter(|value| value.contains(' '));
        let in_forms = with_spaces.map(|value| value.replace(' ', "+"));
        AhoCorasick::builder()
            // A DFA takes quadratic time to build for a long value that repeats itself.
            .kind(Some(AhoCorasickKind::ContiguousNFA))
            .ascii_case_insensitive(true)
            .build(self.values.iter().cloned().chain(in_forms))
            .expect("the values are below 2 GiB")
    }
}

/// One way to decode a text.
#[derive(Default)]
struct Reading {
    bytes: Vec<u8>,
    /// For each byte, the part of the text that it comes from.
    origins: Vec<Range<usize>>,
}

impl Reading {
    fn of(text: &str) -> Self {
        Self {
            bytes: text.into(),
            origins: (0..text.len()).map(|at| at..at + 1).collect(),
        }
    }

    /// The part of the original text that these bytes come from.
    fn locate(&self, range: Range<usize>) -> Range<usize> {
        self.origins[range.start].start..self.origins[range.end - 1].end
    }

    /// `origins` may be longer than `bytes`, even endless.
    fn push(&mut self, bytes: &[u8], origins: impl IntoIterator<Item = Range<usize>>) {
        self.bytes.extend(bytes);
        self.origins.extend(origins.into_iter().take(bytes.len()));
    }

    /// This reading, and those without the escapes of a URL or of JSON if it has any.
    fn and_unescaped(self) -> impl Iterator<Item = Self> {
        let as_url = self.unescape(&URL_ESCAPE, |escape| percent_decode(escape).collect());
        let as_json = self.unescape(&JSON_ESCAPE, |escape| {
            let quoted = [b"\"", escape, b"\""].concat();
            serde_json::from_slice(&quoted).map_or(Vec::new(), String::into_bytes)
        });
        [Some(self), as_url, as_json].into_iter().flatten()
    }

    /// Decodes each match of `pattern`. `None` if there is none.
    fn unescape(&self, pattern: &Regex, decode: fn(&[u8]) -> Vec<u8>) -> Option<Self> {
        pattern.find(&self.bytes)?;
        let mut reading = Self::default();
        let mut done = 0;
        for escape in pattern.find_iter(&self.bytes) {
            let plain = &self.bytes[done..escape.start()];
            reading.push(plain, self.origins[done..].iter().cloned());
            let origin = std::iter::repeat(self.locate(escape.range()));
            reading.push(&decode(escape.as_bytes()), origin);
            done = escape.end();
        }
        reading.push(&self.bytes[done..], self.origins[done..].iter().cloned());
        Some(reading)
    }

    /// The readings as Base64 and as hex. Within a longer word, the encoded part may begin at any
    /// digit, so there is one reading for each place in a group of digits.
    fn decode_digits(&self) -> impl Iterator<Item = Self> {
        let base64 = (0..4).map(|offset| self.decode(BASE64_BITS, offset, read_base64));
        let hex = (0..2).map(|offset| self.decode(HEX_BITS, offset, |digit| digit.to_digit(16)));
        base64.chain(hex)
    }

    /// Decodes each run of digits. A group begins at `offset`, `offset + group_length`, and so on.
    fn decode(&self, digit_bits: u32, offset: usize, read: fn(char) -> Option<u32>) -> Self {
        // A group is the fewest digits that give whole bytes.
        let group_length = if digit_bits == BASE64_BITS { 4 } else { 2 };
        let mut reading = Self::default();
        let mut buffer = 0_u32;
        // How many low bits of `buffer` are in no byte yet; `None` until a run's first group.
        let mut held_bits = None;
        for (at, &byte) in self.bytes.iter().enumerate() {
            let Some(digit) = read(byte.into()) else {
                held_bits = None;
                // A separator, so that no value is found across two runs.
                reading.push(b"\0", [self.locate(at..at + 1)]);
                continue;
            };
            if at % group_length == offset {
                held_bits = Some(0);
            }
            let Some(held) = &mut held_bits else { continue };
            buffer = buffer << digit_bits | digit;
            *held += digit_bits;
            if *held >= 8 {
                *held -= 8;
                // In both encodings, a byte comes from this digit and the previous one.
                reading.push(&[(buffer >> *held) as u8], [self.locate(at - 1..at + 1)]);
            }
        }
        reading
    }
}

/// The value of a digit in the standard alphabet, or in the one for URLs.
fn read_base64(digit: char) -> Option<u32> {
    match digit {
        '-' => Some(62),
        '_' => Some(63),
        _ => BASE64_DIGITS.find(digit).map(|value| value as u32),
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn escape_for_url(text: &str) -> String {
        utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
    }

    fn escape_for_json(text: &str) -> String {
        Value::from(text).to_string().replace('/', r"\/")
    }

    const ENCODINGS: [fn(&str) -> String; 10] = [
        str::to_owned,
        str::to_ascii_uppercase,
        escape_for_url,
        |text| escape_for_url(text).replace("%20", "+"),
        escape_for_json,
        |text| {
            text.encode_utf16()
                .map(|unit| format!(r"\u{unit:04x}"))
                .collect()
        },
        |text| text.bytes().map(|byte| format!("{byte:02x}")).collect(),
        |text| BASE64_URL_SAFE_NO_PAD.encode(text),
        |text| escape_for_url(&BASE64_STANDARD.encode(text)),
        |text| BASE64_STANDARD.encode(escape_for_json(text)),
    ];

    proptest! {
        #[test]
        fn a_value_is_found_in_each_encoding_within_a_longer_word(
            value in r#"[a-z][a-zA-Z0-9 "/%\\ü🔑]{6,20}"#,
            around in prop::array::uniform4("[a-z/-]{0,5}"),
            encode in prop::sample::select(&ENCODINGS[..]),
        ) {
            let [outer_start, start, end, outer_end] = around;
            let encoded = encode(&format!("{start}{value}{end}"));
            let masked = Finder::from_iter([value]).mask(&format!("{outer_start}{encoded}{outer_end}"));
            let (before, after) = masked.split_once("****").unwrap();
            // Of the encoded text, about as much stays as the parts around the value have.
            let rest = before.len() + after.len() - outer_start.len() - outer_end.len();
            prop_assert!(rest <= encode(&start).len() + encode(&end).len() + 6, "{masked}");
        }
    }

    #[test]
    fn a_short_value_counts_only_as_a_word() {
        let finder = Finder::from_iter(["pin".to_owned()]);
        assert_eq!(finder.mask("pin spins a%20pin"), "**** spins a%20****");
    }
}
