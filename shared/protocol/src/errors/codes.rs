//! All stable codes with their class, meaning, cause and remedy, as `kctl explain` shows them.
//!
//! Each family has a text file under `codes/`, with one line for each code. The build script turns
//! every line into a variant of [`Code`], and a [`CodeEntry`] in `CATALOGUE`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::open_enum::open_enum;

include!(concat!(env!("OUT_DIR"), "/codes.rs"));

/// How similar (0 to 1) a code must be to a misspelt one to be suggested.
const MIN_SIMILARITY: f64 = 0.86;
const MAX_SUGGESTIONS: usize = 5;

/// The kind of an error. It decides the gRPC status, the HTTP status and kctl's exit code, so a
/// released code only ever moves to a class with the same exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Bad input, and all that fits no other class, such as findings and reasons to wait.
    General,
    NotFound,
    /// The present state forbids the request.
    Conflict,
    /// Another member may answer, or this one later.
    Unavailable,
    /// The request is valid, but something that it needs does not answer now, such as an agent or
    /// Kong. kctl does not retry.
    Temporary,
    /// Credentials are missing or invalid.
    Unauthenticated,
    /// The caller may not do this.
    Denied,
    /// A limit is reached.
    Exhausted,
    /// A fault on the side of the cluster that the caller cannot correct, and that waiting does not
    /// cure.
    Internal,
}

/// What a code is about, for callers that treat several codes alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    Certificate,
    /// The existing kong.conf, as opposed to an edit of it.
    ConfFile,
    /// Plugin configurations. On a node, such a problem is only a warning.
    Configs,
    Rockspec,
    Token,
}

/// One line of the catalogue.
#[derive(Debug, PartialEq, Eq, serde::Serialize)]
pub struct CodeEntry {
    pub code: Code,
    #[serde(skip)]
    pub class: Class,
    #[serde(skip)]
    pub topic: Option<Topic>,
    /// Where it comes from: `kong`, `agent`, `package`, `lint`, `cluster`, `config` or `cli`.
    pub family: &'static str,
    /// What the code means.
    pub means: &'static str,
    /// Why it happens.
    pub why: &'static str,
    /// What to do about it.
    pub todo: &'static str,
}

impl Code {
    /// `None` for a code of another version.
    pub fn entry(&self) -> Option<&'static CodeEntry> {
        static BY_CODE: LazyLock<BTreeMap<&Code, &CodeEntry>> =
            LazyLock::new(|| all().map(|entry| (&entry.code, entry)).collect());
        BY_CODE.get(self).copied()
    }

    pub fn class(&self) -> Class {
        self.entry().map_or(Class::General, |entry| entry.class)
    }

    pub fn is_about(&self, topic: Topic) -> bool {
        self.entry().is_some_and(|entry| entry.topic == Some(topic))
    }

    /// What to do about it; empty for a code of another version.
    pub fn todo(&self) -> &'static str {
        self.entry().map_or("", |entry| entry.todo)
    }
}

/// All codes, by family.
pub fn all() -> impl Iterator<Item = &'static CodeEntry> {
    CATALOGUE.iter()
}

/// Looks up what a person typed: in upper or lower case, with `-`, blanks or `_`.
pub fn find(code: &str) -> Option<&'static CodeEntry> {
    Code::parse(&normalize(code)).entry()
}

/// Suggests codes for a misspelt one, the most similar first.
pub fn suggest(code: &str) -> Vec<&'static str> {
    let code = normalize(code);
    let mut candidates: Vec<(f64, &'static str)> = all()
        .map(|entry| (similarity(&code, entry.code.as_str()), entry.code.as_str()))
        .filter(|(score, _)| *score >= MIN_SIMILARITY)
        .collect();
    candidates.sort_by(|(score_a, code_a), (score_b, code_b)| {
        score_b.total_cmp(score_a).then(code_a.cmp(code_b))
    });
    candidates
        .into_iter()
        .take(MAX_SUGGESTIONS)
        .map(|(_, code)| code)
        .collect()
}

/// From 0 to 1. Three or more characters that occur in the code count as a perfect match.
fn similarity(input: &str, code: &str) -> f64 {
    if input.len() > 2 && code.contains(input) {
        1.0
    } else {
        strsim::jaro_winkler(input, code)
    }
}

fn normalize(code: &str) -> String {
    code.trim().to_ascii_uppercase().replace(['-', ' '], "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_ignores_case_and_suggests_similar_codes() {
        assert_eq!(
            find("in-use not_enabled").map(|e| &e.code),
            Some(&Code::IN_USE_NOT_ENABLED)
        );
        assert_eq!(find("NOT_A_CODE"), None);
        assert_eq!(suggest("NO_HANDLR").first(), Some(&"NO_HANDLER"));
        assert!(suggest("shadowed").contains(&"FILES_SHADOWED"));
        assert_eq!(suggest("zzzzzzzz"), Vec::<&str>::new());
    }
}
