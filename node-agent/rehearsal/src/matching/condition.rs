//! The condition under which a route matches a request, for all of Kong's routers.

use super::draft::{Draft, Field};
use super::pattern::Pattern;

pub enum Condition {
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Not(Box<Condition>),
    Test(Field, Case, Test),
    /// Only Kong can evaluate it.
    Unknown,
}

/// The form in which a test gets the request's value.
#[derive(Clone, Copy)]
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

/// In this order, "and" is the minimum and "or" is the maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    No,
    Maybe,
    Yes,
}

impl Match {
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
            Self::Test(field, case, test) => match (request.values(field).as_slice(), case) {
                ([value], Case::Original) => test.evaluate(value),
                ([value], Case::Lower) => test.evaluate(&value.to_lowercase()),
                ([], _) if *field != Field::Port => Match::No,
                // The routers disagree on the default port, and on repeated headers.
                _ => Match::Maybe,
            },
            Self::Unknown => Match::Maybe,
        }
    }

    pub fn may_match_any(&self, requests: &[Draft]) -> bool {
        requests
            .iter()
            .any(|request| self.evaluate(request) != Match::No)
    }

    /// Changes `request` to meet as much of the condition as it can. The result is sendable if
    /// `request` is.
    pub fn fit(&self, request: Draft) -> Draft {
        match self {
            Self::All(parts) => parts
                .iter()
                .fold(request, |request, part| part.fit(request)),
            Self::Any(parts) => {
                let mut attempts = parts.iter().map(|part| part.fit(request.clone()));
                attempts
                    .find(|attempt| self.evaluate(attempt) == Match::Yes)
                    .unwrap_or(request)
            }
            Self::Test(field, _, test) if self.evaluate(&request) != Match::Yes => {
                let mut changed = request.clone();
                if let Some(value) = test.example(field, &request) {
                    changed.set(field, value);
                }
                if changed.is_sendable() {
                    changed
                } else {
                    request
                }
            }
            Self::Test(..) | Self::Not(_) | Self::Unknown => request,
        }
    }

    pub fn named_methods(&self) -> Vec<&str> {
        match self {
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().flat_map(Self::named_methods).collect()
            }
            Self::Test(Field::Method, _, Test::Equals(method)) => vec![method],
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

    fn example(&self, field: &Field, request: &Draft) -> Option<String> {
        Some(match (self, field) {
            (Self::Regex(pattern), _) => pattern.example()?,
            (Self::Prefix(text), Field::Host) => format!("{text}test"),
            (Self::Equals(text) | Self::Prefix(text), _) => text.clone(),
            // The path may already meet a test of its prefix.
            (Self::Suffix(text) | Self::Contains(text), Field::Path) => {
                format!("{}a{text}", request.path)
            }
            (Self::Suffix(text) | Self::Contains(text), _) => format!("a{text}"),
        })
    }
}
