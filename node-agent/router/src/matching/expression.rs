//! Parses the language of Kong's expressions router, such as `http.method == "GET" && (http.path ^=
//! "/a" || lower(http.host) == "b")`.
//!
//! ```text
//! chain     = term ("&&" term)* | term ("||" term)*
//! term      = predicate | "!" term | "(" chain ")"
//! predicate = field operator value
//! ```
//!
//! Unfamiliar parts become [`Condition::Unknown`].

use super::condition::{Case, Condition, Test};
use super::draft::RequestField;
use super::pattern::Pattern;

/// Bounds the recursion.
const MAX_DEPTH: usize = 32;
/// A longer operator comes before its prefixes.
const OPERATORS: [&str; 12] = [
    "==", "!=", "^=", "=^", "~", ">=", "<=", ">", "<", "contains", "not in", "in",
];

pub fn parse(text: &str) -> Condition {
    let mut parser = Parser { rest: text };
    match parser.read_chain(0) {
        Some(condition) if parser.rest.trim().is_empty() => condition,
        _ => Condition::Unknown,
    }
}

/// Writes the predicate for a test of the path.
pub fn write_path_test(case: Case, test: &Test) -> String {
    let field = match case {
        Case::Original => "http.path",
        Case::Lower => "lower(http.path)",
    };
    let (operator, value) = match test {
        Test::Equals(text) => ("==", text.as_str()),
        Test::Prefix(text) => ("^=", text.as_str()),
        Test::Suffix(text) => ("=^", text.as_str()),
        Test::Contains(text) => ("contains", text.as_str()),
        Test::Regex(pattern) => ("~", pattern.text()),
    };
    // Older Kongs have no raw strings.
    format!("{field} {operator} {}", serde_json::Value::from(value))
}

/// Each `read_` method consumes its part, and returns `None` for a syntax that it does not know.
struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    /// Reads terms that one operator joins. A mix of `&&` and `||` without parentheses leaves text
    /// unread, which makes the whole expression [`Condition::Unknown`].
    fn read_chain(&mut self, depth: usize) -> Option<Condition> {
        let mut terms = vec![self.read_term(depth)?];
        let is_any = self.rest.trim_start().starts_with("||");
        while self.skip(if is_any { "||" } else { "&&" }) {
            terms.push(self.read_term(depth)?);
        }
        Some(if is_any {
            Condition::Any(terms)
        } else {
            Condition::All(terms)
        })
    }

    fn read_term(&mut self, depth: usize) -> Option<Condition> {
        if depth > MAX_DEPTH {
            return None;
        }
        if self.skip("!") {
            return Some(Condition::Not(self.read_term(depth + 1)?.into()));
        }
        if self.skip("(") {
            let inner = self.read_chain(depth + 1)?;
            return self.skip(")").then_some(inner);
        }
        self.read_predicate()
    }

    fn read_predicate(&mut self) -> Option<Condition> {
        let (name, case) = self.read_field_name()?;
        let operator = OPERATORS.into_iter().find(|operator| self.skip(operator))?;
        let value = self.read_value()?;
        Some(match parse_field(name) {
            Some(field) => build_predicate(&field, case, operator, value),
            None => Condition::Unknown,
        })
    }

    /// Reads the name of a field, which the functions `lower` and `any` may wrap.
    fn read_field_name(&mut self) -> Option<(&'a str, Case)> {
        let mut case = Case::Original;
        let mut word = self.read_word()?;
        while self.skip("(") {
            if word == "lower" {
                case = Case::Lower;
            }
            word = self.read_word()?;
        }
        // These close the functions. A chain cannot end here, because the operator comes next.
        while self.skip(")") {}
        Some((word, case))
    }

    /// Reads a raw string, a bare word or a quoted string.
    fn read_value(&mut self) -> Option<String> {
        if self.skip("r#\"") {
            let (value, rest) = self.rest.split_once("\"#")?;
            self.rest = rest;
            return Some(value.to_owned());
        }
        if !self.rest.starts_with('"') {
            return self.read_word().map(str::to_owned);
        }
        // The escapes of a string are a subset of JSON's.
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let value = strings.next()?.ok()?;
        self.rest = &self.rest[strings.byte_offset()..];
        Some(value)
    }

    /// Reads a name, a number or an address.
    fn read_word(&mut self) -> Option<&'a str> {
        let text = self.rest.trim_start();
        self.rest =
            text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "._:/-".contains(c));
        let word = &text[..text.len() - self.rest.len()];
        (!word.is_empty()).then_some(word)
    }

    /// Skips white space, and then `token` if it is next. Returns whether it was.
    fn skip(&mut self, token: &str) -> bool {
        let text = self.rest.trim_start();
        self.rest = text.trim_prefix(token);
        text.starts_with(token)
    }
}

fn build_predicate(field: &RequestField, case: Case, operator: &str, value: String) -> Condition {
    let require = |test| Condition::Test(field.clone(), case, test);
    match operator {
        "==" => require(Test::Equals(value)),
        "^=" => require(Test::Prefix(value)),
        "=^" => require(Test::Suffix(value)),
        "contains" => require(Test::Contains(value)),
        "~" => require(Test::Regex(Pattern::new(value))),
        // In Kong, a missing field fails `!=` too. Any value contains the empty text.
        "!=" => {
            let is_present = require(Test::Contains(String::new()));
            let is_equal = require(Test::Equals(value));
            Condition::All(vec![is_present, Condition::Not(is_equal.into())])
        }
        _ => Condition::Unknown,
    }
}

/// `None` for a field that kctl cannot choose freely, such as the client's address.
fn parse_field(name: &str) -> Option<RequestField> {
    Some(match name {
        "http.method" => RequestField::Method,
        "net.protocol" => RequestField::Scheme,
        "http.host" => RequestField::Host,
        "http.path" => RequestField::Path,
        // These two follow from the request's host and body.
        "http.headers.host" | "http.headers.content_length" => return None,
        _ => match name.strip_prefix("http.headers.") {
            Some(header) => RequestField::Header(header.to_lowercase().replace('_', "-")),
            None => RequestField::Query(name.strip_prefix("http.queries.")?.to_owned()),
        },
    })
}
