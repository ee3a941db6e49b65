//! Versions of rocks, with the order that LuaRocks gives them. kctl orders the versions of its own
//! releases differently, in [`kctl_protocol::version`].
//!
//! Like LuaRocks, this turns each part of a version into a float, and compares the floats. Words
//! get weights: `1.0rc2` has a negative third part, so it comes before `1.0`.

use std::cmp::Ordering;
use std::fmt;

/// Words that name a branch. They are newer than every number.
const BRANCHES: [(&str, f64); 3] = [("dev", 1.2e8), ("scm", 1.1e8), ("cvs", 1e8)];
/// Words that mark a pre-release. They are older than every number.
const PRE_RELEASES: [(&str, f64); 4] =
    [("rc", -1e3), ("pre", -1e4), ("beta", -1e5), ("alpha", -1e6)];
/// In `rc2`, the number is divided by this and added to the weight of the word.
const NUMBER_AFTER_WORD_DIVISOR: f64 = 1e5;
/// The same limit as for the version of a release.
const MAX_LEN: usize = 64;

/// A version such as `1.2.0`, with or without a revision (`1.2.0-1`).
///
/// `Ord` and `Eq` are total: where LuaRocks neither orders two versions nor calls them equal (`1.2`
/// and `1.2.0`), the text decides. Constraints use [`Self::compare`] and [`Self::equals`].
#[derive(Clone, Debug)]
pub struct RockVersion {
    text: String,
    parts: Vec<f64>,
    revision: Option<u64>,
}

impl RockVersion {
    /// `None` unless the text is letters and digits, separated by `.`, `-` and `_`, and is not too
    /// long.
    pub fn parse(text: &str) -> Option<Self> {
        let is_plain = text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || is_separator(c));
        if !is_plain
            || text.len() > MAX_LEN
            || !text.starts_with(|c: char| c.is_ascii_alphanumeric())
        {
            return None;
        }

        let (main, revision) = split_revision(text);
        Some(Self {
            text: text.to_owned(),
            parts: parse_parts(main)?,
            revision,
        })
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn revision(&self) -> Option<u64> {
        self.revision
    }

    /// The version of the release that is packed from this rock: `1.2-0` and `1.2-1` give `1.2`. A
    /// later revision, such as `1.2-2`, stays in the version, because it may have other files.
    pub fn release(&self) -> &str {
        match (self.revision, self.text.rsplit_once('-')) {
            (Some(0 | 1), Some((main, _))) => main,
            _ => &self.text,
        }
    }

    /// Whether it names a branch, such as `scm-1` or `main-1`, and not fixed contents.
    pub fn is_development(&self) -> bool {
        // `floor` drops a number after the word, as in `dev2`.
        let is_branch = |part: &f64| BRANCHES.iter().any(|(_, value)| part.floor() == *value);
        let before_dash = self.text.split('-').next().unwrap_or_default();
        let is_only_a_word = !before_dash.contains(|c: char| c.is_ascii_digit());
        self.parts.iter().any(is_branch) || is_only_a_word
    }

    pub fn is_pre_release(&self) -> bool {
        // Only the words of `PRE_RELEASES` have negative weights.
        self.parts.iter().any(|part| *part < 0.0)
    }

    /// LuaRocks' `<` and `>`: a missing part is 0, and revisions count only if both versions have
    /// one.
    pub fn compare(&self, other: &Self) -> Ordering {
        self.compare_parts(other)
            .then(self.compare_revisions(other))
    }

    /// LuaRocks' `==`, for which `1.0` is not `1.0.0`.
    pub fn equals(&self, other: &Self) -> bool {
        self.parts.len() == other.parts.len() && self.compare(other).is_eq()
    }

    /// LuaRocks' `~>`: `1.2.3` starts with `1.2`. Revisions must be equal only if both versions
    /// have one; a library that comes with OpenResty has none.
    pub fn starts_with(&self, prefix: &Self) -> bool {
        let has_parts = prefix
            .parts
            .iter()
            .enumerate()
            .all(|(n, part)| *part == self.part(n));
        has_parts && self.compare_revisions(prefix).is_eq()
    }

    fn compare_revisions(&self, other: &Self) -> Ordering {
        match (self.revision, other.revision) {
            (Some(own), Some(other)) => own.cmp(&other),
            _ => Ordering::Equal,
        }
    }

    fn part(&self, n: usize) -> f64 {
        self.parts.get(n).copied().unwrap_or(0.0)
    }

    fn compare_parts(&self, other: &Self) -> Ordering {
        let all = 0..self.parts.len().max(other.parts.len());
        all.map(|n| self.part(n).total_cmp(&other.part(n)))
            .find(|o| o.is_ne())
            .unwrap_or(Ordering::Equal)
    }
}

fn is_separator(c: char) -> bool {
    matches!(c, '.' | '-' | '_')
}

fn split_revision(text: &str) -> (&str, Option<u64>) {
    if let Some((main, revision)) = text.rsplit_once('-')
        && let Ok(revision) = revision.parse()
    {
        return (main, Some(revision));
    }
    (text, None)
}

/// Turns a version without its revision into floats. `1.0rc2` gives `[1, 0, -1000 + 2 / 100_000]`.
fn parse_parts(mut rest: &str) -> Option<Vec<f64>> {
    let mut parts = Vec::new();
    // The weight of the last word, which forms one part with the number after it. Of two words in
    // a row, only the second counts.
    let mut pending_weight = None;
    while let Some(first) = rest.chars().next() {
        // A token is a run of digits or a run of letters.
        let token_end = if first.is_ascii_digit() {
            rest.find(|c: char| !c.is_ascii_digit())
        } else {
            rest.find(|c: char| !c.is_ascii_alphabetic())
        };
        let (token, after) = rest.split_at(token_end.unwrap_or(rest.len()));
        if first.is_ascii_digit() {
            let number: f64 = token.parse().ok()?;
            parts.push(match pending_weight.take() {
                Some(weight) => weight + number / NUMBER_AFTER_WORD_DIVISOR,
                None => number,
            });
        } else {
            pending_weight = Some(word_weight(token, first));
        }
        rest = after.trim_start_matches(is_separator);
    }
    parts.extend(pending_weight);
    Some(parts)
}

/// LuaRocks orders an unknown word by its first letter, between the numbers 0 and 1.
fn word_weight(word: &str, first_letter: char) -> f64 {
    match BRANCHES
        .iter()
        .chain(&PRE_RELEASES)
        .find(|(name, _)| *name == word)
    {
        Some((_, weight)) => *weight,
        None => f64::from(u32::from(first_letter)) / 1000.0,
    }
}

impl Ord for RockVersion {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_revision = self.revision.cmp(&other.revision);
        self.compare_parts(other)
            .then(by_revision)
            .then_with(|| self.text.cmp(&other.text))
    }
}

impl PartialOrd for RockVersion {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for RockVersion {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for RockVersion {}

impl fmt::Display for RockVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl serde::Serialize for RockVersion {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de> serde::Deserialize<'de> for RockVersion {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text)
            .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a version")))
    }
}
