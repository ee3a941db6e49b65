//! Replays requests that were recorded from a real Kong's Admin API, and compares the answers.
//!
//! A recording lists requests, `> POST /plugins` and `> BODY`, each with its answer, `< HTTP 201`
//! and the body. Ids that the server chose, times, and the order of keys may differ.

use std::collections::BTreeMap;

use regex::Regex;
use serde_json::{Map, Value};

use crate::node::Answer;

/// One request with its recorded answer.
#[derive(Debug, Clone)]
pub struct Exchange {
    pub method: String,
    pub path: String,
    pub body: String,
    /// 0 if nothing was recorded yet.
    pub status: u16,
    pub answer: String,
}

impl Exchange {
    fn from_request_line(line: &str) -> Self {
        let (method, path) = line.split_once(' ').unwrap();
        Self {
            method: method.to_owned(),
            path: path.trim_start_matches("http://ADMIN").to_owned(),
            body: String::new(),
            status: 0,
            answer: String::new(),
        }
    }
}

/// Reads the exchanges of a recording. Lines of other forms are comments.
pub fn read(text: &str) -> Vec<Exchange> {
    let mut exchanges: Vec<Exchange> = Vec::new();
    // Set by a status line, an empty line or a heading. A `>` line then begins a new request.
    let mut is_request_complete = false;
    for line in text.lines() {
        if let Some(request) = line.strip_prefix("> ") {
            match exchanges.last_mut() {
                // The second `>` line of a request is its body.
                Some(last) if !is_request_complete && last.body.is_empty() => {
                    last.body = request.to_owned()
                }
                _ => exchanges.push(Exchange::from_request_line(request)),
            }
            is_request_complete = false;
        } else if line.is_empty() || line.starts_with("===") {
            is_request_complete = true;
        } else if let Some(last) = exchanges.last_mut() {
            if let Some(status) = line.strip_prefix("< HTTP ") {
                last.status = status.split(' ').next().unwrap().parse().unwrap();
                is_request_complete = true;
            } else if is_request_complete && line.starts_with(['{', '[']) {
                last.answer = line.to_owned();
            }
        }
    }
    exchanges
}

/// Maps each id in the recording to the id that the tested server chose for the same entity.
#[derive(Debug, Default, Clone)]
struct IdMap(BTreeMap<String, String>);

impl IdMap {
    /// Records that `expected` stands for `actual`. Returns `false` if `expected` was paired
    /// before, which means that the two answers name different entities.
    fn pair(&mut self, expected: &str, actual: &str) -> bool {
        // Recorded answers are translated before the comparison. So an id that was paired in an
        // earlier exchange arrives here as an id of the tested server.
        if self.0.values().any(|id| id == expected) {
            return false;
        }
        let earlier_partner = self.0.insert(expected.to_owned(), actual.to_owned());
        earlier_partner.is_none()
    }

    /// Replaces each recorded id in `text` with the tested server's.
    fn translate(&self, text: &str) -> String {
        self.0
            .iter()
            .fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
    }
}

/// Sends every request and compares its answer. Returns one text for each difference.
pub fn compare(exchanges: &[Exchange], send: impl Fn(&Exchange) -> Answer) -> Vec<String> {
    let mut ids = IdMap::default();
    let mut differences = Vec::new();
    for recorded in exchanges {
        let request = Exchange {
            path: ids.translate(&recorded.path),
            body: ids.translate(&recorded.body),
            ..recorded.clone()
        };
        let answer = send(&request);
        let status = answer.status;
        let expected = parse(&ids.translate(&recorded.answer));
        let actual = parse(&answer.body);
        if status != recorded.status || !match_values(&expected, &actual, &mut ids) {
            let Exchange {
                method, path, body, ..
            } = &request;
            differences.push(format!(
                "{method} {path} {body}\n  recorded {} {expected}\n  answered {status} {actual}",
                recorded.status
            ));
        }
    }
    differences
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.trim().to_owned()))
}

fn is_id(text: &str) -> bool {
    Regex::new("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$")
        .unwrap()
        .is_match(text)
}

/// The keys that are compared, sorted. In schemas, Kong adds `len_min = 1`, and `required` on the
/// elements of a list, when it first uses a definition. So these can differ between runs.
fn compared_keys(map: &Map<String, Value>) -> Vec<&str> {
    // This shape is taken for the schema of a list's elements.
    let is_element = map.contains_key("one_of") && !map.contains_key("default");
    let is_compared = |key: &str| match key {
        "description" => false,
        "len_min" => map[key] != 1,
        "required" => !is_element,
        _ => true,
    };
    let mut keys: Vec<&str> = map
        .keys()
        .map(String::as_str)
        .filter(|key| is_compared(key))
        .collect();
    keys.sort_unstable();
    keys
}

/// Whether two answers say the same. Where both have an id that is new, adds that pair to `ids`.
fn match_values(expected: &Value, actual: &Value, ids: &mut IdMap) -> bool {
    match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => {
            let keys = compared_keys(expected);
            keys == compared_keys(actual)
                && keys
                    .into_iter()
                    .all(|key| match_field(key, &expected[key], &actual[key], ids))
        }
        (Value::Array(expected), Value::Array(actual)) => {
            expected.len() == actual.len()
                && expected
                    .iter()
                    .zip(actual)
                    .all(|(expected, actual)| match_values(expected, actual, ids))
        }
        (Value::String(expected), Value::String(actual)) if is_id(expected) && is_id(actual) => {
            expected == actual || ids.pair(expected, actual)
        }
        // Kong's YAML gives a long integer an exponent.
        (Value::Number(expected), Value::Number(actual)) => expected.as_f64() == actual.as_f64(),
        _ => expected == actual,
    }
}

fn match_field(key: &str, expected: &Value, actual: &Value, ids: &mut IdMap) -> bool {
    match key {
        "created_at" | "updated_at" => expected.is_number() == actual.is_number(),
        "data" | "flattened_errors" if expected.is_array() => {
            match_in_any_order(expected, actual, ids)
        }
        // The YAML of a declarative configuration.
        "config" if expected.is_string() => {
            match_values(&parse_yaml(expected), &parse_yaml(actual), ids)
        }
        _ => match_values(expected, actual, ids),
    }
}

fn parse_yaml(text: &Value) -> Value {
    serde_saphyr::from_str(text.as_str().unwrap_or_default()).unwrap()
}

/// Compares lists in any order, because their order follows from random ids.
fn match_in_any_order(expected: &Value, actual: &Value, ids: &mut IdMap) -> bool {
    let (Value::Array(expected), Value::Array(actual)) = (expected, actual) else {
        return false;
    };
    let mut unmatched: Vec<&Value> = actual.iter().collect();
    expected.len() == actual.len()
        && expected
            .iter()
            .all(|item| remove_match(item, &mut unmatched, ids))
}

/// Removes the first candidate that equals `expected`. Returns whether there was one.
fn remove_match(expected: &Value, candidates: &mut Vec<&Value>, ids: &mut IdMap) -> bool {
    for (index, candidate) in candidates.iter().enumerate() {
        // A comparison that fails must not leave pairs of ids behind.
        let mut trial_ids = ids.clone();
        if match_values(expected, candidate, &mut trial_ids) {
            *ids = trial_ids;
            candidates.remove(index);
            return true;
        }
    }
    false
}
