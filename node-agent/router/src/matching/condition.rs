//! The condition under which a route matches a request, for all of Kong's routers. A condition can
//! test a request (a [`Draft`]). It can also change one so that it matches, which is how a
//! rehearsal invents its test requests.

use super::draft::{Draft, RequestField};
use super::pattern::Pattern;

#[derive(Debug)]
pub enum Condition {
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Not(Box<Condition>),
    Test(RequestField, Case, Test),
    /// Only Kong can evaluate it.
    Unknown,
}

/// The form in which a test gets the request's value.
#[derive(Clone, Copy, Debug)]
pub enum Case {
    Original,
    Lower,
}

#[derive(Clone, Debug)]
pub enum Test {
    Equals(String),
    Prefix(String),
    Suffix(String),
    Contains(String),
    Regex(Pattern),
}

/// Whether a request matches. It is `Maybe` where only Kong can tell, or where its routers differ.
/// The variants are ordered so that "and" is the minimum and "or" is the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    No,
    Maybe,
    Yes,
}

impl Match {
    pub fn and(self, other: Self) -> Self {
        self.min(other)
    }

    pub fn negate(self) -> Self {
        match self {
            Self::No => Self::Yes,
            Self::Maybe => Self::Maybe,
            Self::Yes => Self::No,
        }
    }
}

impl Condition {
    pub fn evaluate(&self, request: &Draft) -> Match {
        let evaluate = |part: &Self| part.evaluate(request);
        match self {
            Self::All(parts) => parts.iter().map(evaluate).min().unwrap_or(Match::Yes),
            Self::Any(parts) => parts.iter().map(evaluate).max().unwrap_or(Match::No),
            Self::Not(inner) => evaluate(inner).negate(),
            Self::Test(field, case, test) => test.evaluate_field(request, field, *case),
            Self::Unknown => Match::Maybe,
        }
    }

    pub fn may_match_any(&self, requests: &[Draft]) -> bool {
        requests
            .iter()
            .any(|request| self.evaluate(request) != Match::No)
    }

    pub fn surely_matches_all(&self, requests: &[Draft]) -> bool {
        requests
            .iter()
            .all(|request| self.evaluate(request) == Match::Yes)
    }

    /// Changes `request` to meet as much of the condition as it can. It makes no change that nginx
    /// would reject, so the caller has to evaluate the result.
    pub fn fit(&self, request: Draft) -> Draft {
        match self {
            Self::All(parts) => parts
                .iter()
                .fold(request, |request, part| part.fit(request)),
            Self::Any(parts) => self.fit_alternative(parts, request),
            Self::Test(..) if self.evaluate(&request) == Match::Yes => request,
            Self::Test(field, _, test) => test.fit_field(&request, field).unwrap_or(request),
            Self::Not(_) | Self::Unknown => request,
        }
    }

    /// Fits the first alternative that surely matches, or else the first that may match.
    fn fit_alternative(&self, alternatives: &[Self], request: Draft) -> Draft {
        let mut fallback = None;
        for alternative in alternatives {
            let attempt = alternative.fit(request.clone());
            match self.evaluate(&attempt) {
                Match::Yes => return attempt,
                Match::Maybe => fallback = fallback.or(Some(attempt)),
                Match::No => {}
            }
        }
        fallback.unwrap_or(request)
    }

    /// Lists the tests of the path that every one of `requests` surely passes. A rehearsal reduces
    /// a route to these tests, so that it accepts its requests and keeps its regex captures.
    pub fn list_passed_path_tests(&self, requests: &[Draft]) -> Vec<(Case, &Test)> {
        match self {
            Self::All(parts) => parts
                .iter()
                .flat_map(|part| part.list_passed_path_tests(requests))
                .collect(),
            // Kong stops at the first alternative that matches, so only one contributes: the first
            // that may match and has a passed test of the path.
            Self::Any(alternatives) => alternatives
                .iter()
                .filter(|alternative| alternative.may_match_any(requests))
                .map(|alternative| alternative.list_passed_path_tests(requests))
                .find(|tests| !tests.is_empty())
                .unwrap_or_default(),
            Self::Test(RequestField::Path, case, test) if self.surely_matches_all(requests) => {
                vec![(*case, test)]
            }
            // Leaving a test out only makes the route accept more requests.
            Self::Test(..) | Self::Not(_) | Self::Unknown => Vec::new(),
        }
    }

    /// The HTTP methods that the condition asks for.
    pub fn named_methods(&self) -> Vec<&str> {
        match self {
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().flat_map(Self::named_methods).collect()
            }
            Self::Test(RequestField::Method, _, Test::Equals(method)) => vec![method],
            _ => Vec::new(),
        }
    }
}

impl Test {
    pub fn evaluate(&self, value: &str) -> Match {
        let is_match = match self {
            Self::Equals(text) => Some(value == text),
            Self::Prefix(text) => Some(value.starts_with(text)),
            Self::Suffix(text) => Some(value.ends_with(text)),
            Self::Contains(text) => Some(value.contains(text)),
            Self::Regex(pattern) => pattern.matches(value),
        };
        match is_match {
            Some(true) => Match::Yes,
            Some(false) => Match::No,
            None => Match::Maybe,
        }
    }

    fn evaluate_field(&self, request: &Draft, field: &RequestField, case: Case) -> Match {
        match request.values(field).as_slice() {
            // The routers disagree on whether a host without a port has the default one.
            [] if *field == RequestField::Port => Match::Maybe,
            [] => Match::No,
            [value] => match case {
                Case::Original => self.evaluate(value),
                Case::Lower => self.evaluate(&value.to_lowercase()),
            },
            // They also disagree on a repeated header.
            _ => Match::Maybe,
        }
    }

    /// Returns `request` with a value in `field` that should pass the test, if that can be sent.
    fn fit_field(&self, request: &Draft, field: &RequestField) -> Option<Draft> {
        let mut changed = request.clone();
        changed.set(field, self.invent_value(field, request)?);
        changed.is_sendable().then_some(changed)
    }

    /// Invents a value that should pass the test.
    ///
    /// The fillers `a` and `test` take the place of a wildcard, as in `*.example` and `example.*`.
    fn invent_value(&self, field: &RequestField, request: &Draft) -> Option<String> {
        Some(match (self, field) {
            (Self::Regex(pattern), _) => pattern.example()?,
            (Self::Prefix(text), RequestField::Host) => format!("{text}test"),
            (Self::Equals(text) | Self::Prefix(text), _) => text.clone(),
            // Append to the present path, because an earlier test may have set its prefix.
            (Self::Suffix(text) | Self::Contains(text), RequestField::Path) => {
                format!("{}a{text}", request.path)
            }
            (Self::Suffix(text) | Self::Contains(text), _) => format!("a{text}"),
        })
    }
}
