//! Reduces a route's condition to rules: alternatives that test only what an access log can show,
//! which is the method, the host and the path. A route with two hosts and three paths has six
//! rules.
//!
//! Any other test, such as that of a header, is hidden from the log: a rule only notes that it has
//! one.

use crate::matching::condition::{Case, Condition, Match, Test};
use crate::matching::draft::RequestField;

/// Nested alternatives multiply. Beyond this number, a part of the condition becomes hidden.
const MAX_RULES: usize = 1_024;
const USUAL_METHODS: [&str; 7] = ["GET", "POST", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS"];

/// A set with one bit for each of [`USUAL_METHODS`], and one for all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Methods(pub u8);

impl Methods {
    const NONE: Self = Self(0);
    const ALL: Self = Self(u8::MAX);
    const OTHER: Self = Self(1 << USUAL_METHODS.len());

    /// The methods that a request may have had: all of them, if the log does not say.
    pub fn of_request(method: Option<&[u8]>) -> Self {
        method.map_or(Self::ALL, Self::named)
    }

    fn named(method: &[u8]) -> Self {
        let position = USUAL_METHODS
            .iter()
            .position(|usual| usual.as_bytes() == method);
        position.map_or(Self::OTHER, |position| Self(1 << position))
    }

    /// Whether a route with these methods matches a request that had one of `request`.
    pub fn evaluate(self, request: Self) -> Match {
        if self == Self::ALL {
            Match::Yes
        } else if !self.overlaps(request) {
            Match::No
        } else if request.overlaps(Self::OTHER) {
            // The method is unknown, or one of the many that share a bit.
            Match::Maybe
        } else {
            Match::Yes
        }
    }

    fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    fn complement(self) -> Self {
        Self(!self.0)
    }
}

/// Matches a request that passes all of its tests.
#[derive(Clone, Debug)]
pub struct MatchRule {
    pub methods: Methods,
    pub host: Option<Test>,
    /// The test of the host also accepts capitals.
    pub ignores_host_case: bool,
    pub path: Vec<Test>,
    /// The path must fail these tests.
    pub excluded_paths: Vec<Test>,
    /// Kong tests more, such as a header.
    pub has_hidden_tests: bool,
}

impl MatchRule {
    const ALWAYS: Self = Self {
        methods: Methods::ALL,
        host: None,
        ignores_host_case: false,
        path: Vec::new(),
        excluded_paths: Vec::new(),
        has_hidden_tests: false,
    };

    fn hidden() -> Self {
        Self {
            has_hidden_tests: true,
            ..Self::ALWAYS
        }
    }

    fn from_test(field: &RequestField, case: Case, test: &Test) -> Self {
        let mut rule = Self::ALWAYS;
        match (field, case, test) {
            // "Contains the empty text" only tests that the field is present, and every request has
            // a method and a path.
            (RequestField::Method | RequestField::Path, _, Test::Contains(text))
                if text.is_empty() => {}
            (RequestField::Method, Case::Original, Test::Equals(method)) => {
                rule.methods = Methods::named(method.as_bytes());
            }
            // `$host` is in lower case, so it cannot answer a test with capitals. The next two arms
            // keep a looser test, and hide the exact one.
            (RequestField::Host, _, Test::Equals(text)) if has_capitals(text) => {
                rule.host = Some(Test::Equals(text.to_ascii_lowercase()));
                rule.has_hidden_tests = true;
            }
            (
                RequestField::Host,
                _,
                Test::Prefix(text) | Test::Suffix(text) | Test::Contains(text),
            ) if has_capitals(text) => {
                rule.host = Some(Test::Contains(text.to_ascii_lowercase()));
                rule.has_hidden_tests = true;
            }
            (RequestField::Host, ..) => {
                rule.host = Some(test.clone());
                rule.ignores_host_case = matches!(case, Case::Lower);
            }
            (RequestField::Path, Case::Original, _) => rule.path = vec![test.clone()],
            _ => rule.has_hidden_tests = true,
        }
        rule
    }

    /// The rule for "not `condition`". Only a single path or a usual method can be excluded.
    fn from_negation(condition: &Condition) -> Self {
        let mut rule = Self::ALWAYS;
        match condition {
            Condition::All(parts) if parts.len() == 1 => return Self::from_negation(&parts[0]),
            Condition::Test(RequestField::Path, Case::Original, test) => {
                rule.excluded_paths = vec![test.clone()];
            }
            Condition::Test(RequestField::Method, Case::Original, Test::Equals(method))
                if USUAL_METHODS.contains(&method.as_str()) =>
            {
                rule.methods = Methods::named(method.as_bytes()).complement();
            }
            _ => rule.has_hidden_tests = true,
        }
        rule
    }

    /// The rule for "both match". A rule holds one test of the host, so a second becomes hidden.
    fn intersect(&self, other: &Self) -> Self {
        let has_two_hosts = self.host.is_some() && other.host.is_some();
        Self {
            methods: self.methods.intersection(other.methods),
            host: self.host.as_ref().or(other.host.as_ref()).cloned(),
            ignores_host_case: self.ignores_host_case || other.ignores_host_case,
            path: [&self.path[..], &other.path].concat(),
            excluded_paths: [&self.excluded_paths[..], &other.excluded_paths].concat(),
            has_hidden_tests: self.has_hidden_tests || other.has_hidden_tests || has_two_hosts,
        }
    }

    pub fn tests_host_or_method(&self) -> bool {
        self.host.is_some() || self.methods != Methods::ALL
    }

    fn tests_url(&self) -> bool {
        self.host.is_some() || !self.path.is_empty() || !self.excluded_paths.is_empty()
    }
}

fn has_capitals(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_uppercase())
}

/// Each request that meets `condition` matches one of the rules.
pub fn expand(condition: &Condition) -> Vec<MatchRule> {
    match condition {
        Condition::All(parts) => parts
            .iter()
            .map(expand)
            .fold(vec![MatchRule::ALWAYS], intersect_pairwise),
        Condition::Any(parts) => merge_methods(parts.iter().flat_map(expand).collect()),
        Condition::Not(inner) => vec![MatchRule::from_negation(inner)],
        Condition::Test(field, case, test) => vec![MatchRule::from_test(field, *case, test)],
        Condition::Unknown => vec![MatchRule::hidden()],
    }
}

/// Turns "(a or b) and (c or d)" into the alternatives ac, ad, bc and bd.
fn intersect_pairwise(mut earlier: Vec<MatchRule>, later: Vec<MatchRule>) -> Vec<MatchRule> {
    let multiplies = earlier.len() > 1 && later.len() > 1;
    if multiplies && earlier.len() * later.len() > MAX_RULES {
        // Hide the earlier part, a route's hosts. Keep the later part, its paths, because they
        // decide which route Kong prefers.
        earlier = vec![MatchRule::hidden()];
    }
    earlier
        .iter()
        .flat_map(|first| later.iter().map(|second| first.intersect(second)))
        .collect()
}

/// Merges alternatives such as "GET or POST" into one rule, unless one tests a host or a path.
fn merge_methods(alternatives: Vec<MatchRule>) -> Vec<MatchRule> {
    if alternatives.iter().any(MatchRule::tests_url) {
        return alternatives;
    }
    vec![MatchRule {
        methods: alternatives
            .iter()
            .map(|rule| rule.methods)
            .fold(Methods::NONE, Methods::union),
        has_hidden_tests: alternatives.iter().any(|rule| rule.has_hidden_tests),
        ..MatchRule::ALWAYS
    }]
}
