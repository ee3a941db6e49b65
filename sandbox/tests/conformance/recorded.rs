//! Sends the requests of a recording and compares the answers.
//!
//! A recording lists requests, `> POST /plugins` and `> BODY`, each with its answer, `< HTTP 201` and the body. Ids that
//! the server chose, times, and the order of keys may differ.

use std::collections::BTreeMap;

use regex::Regex;
use serde_json::{Map, Value};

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

/// Reads the exchanges of a recording. Lines of other forms are comments.
pub fn read(text: &str) -> Vec<Exchange> {
    let mut found: Vec<Exchange> = Vec::new();
    let mut answering = false;
    for line in text.lines() {
        if let Some(request) = line.strip_prefix("> ") {
            match found
                .last_mut()
                .filter(|last| !answering && last.body.is_empty())
            {
                Some(last) => last.body = request.to_owned(),
                None => {
                    let (method, path) = request.split_once(' ').unwrap();
                    found.push(Exchange {
                        method: method.to_owned(),
                        path: path.trim_start_matches("http://ADMIN").to_owned(),
                        body: String::new(),
                        status: 0,
                        answer: String::new(),
                    });
                }
            }
            answering = false;
        } else if line.is_empty() || line.starts_with("===") {
            answering = true;
        } else if let Some(last) = found.last_mut() {
            if let Some(status) = line.strip_prefix("< HTTP ") {
                last.status = status.split(' ').next().unwrap().parse().unwrap();
                answering = true;
            } else if answering && line.starts_with(['{', '[']) {
                last.answer = line.to_owned();
            }
        }
    }
    found
}

/// What the server that is tested calls the ids of the recording.
#[derive(Debug, Default, Clone)]
struct Ids(BTreeMap<String, String>);

impl Ids {
    fn translate(&self, text: &str) -> String {
        self.0
            .iter()
            .fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
    }
}

/// Sends every request and compares its answer. Returns one text for each difference.
pub fn compare(exchanges: &[Exchange], send: impl Fn(&Exchange) -> (u16, String)) -> Vec<String> {
    let mut ids = Ids::default();
    let mut differences = Vec::new();
    for recorded in exchanges {
        let request = Exchange {
            path: ids.translate(&recorded.path),
            body: ids.translate(&recorded.body),
            ..recorded.clone()
        };
        let (status, answer) = send(&request);
        let expected = parse(&ids.translate(&recorded.answer));
        let actual = parse(&answer);
        if status != recorded.status || !same(&expected, &actual, &mut ids) {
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

/// The keys that count, sorted. In schemas, Kong adds two attributes when it first uses a definition.
fn keys(map: &Map<String, Value>) -> Vec<&str> {
    let is_element = map.contains_key("one_of") && !map.contains_key("default");
    let counts = |key: &str| match key {
        "description" => false,
        "len_min" => map[key] != 1,
        "required" => !is_element,
        _ => true,
    };
    let mut keys: Vec<&str> = map
        .keys()
        .map(String::as_str)
        .filter(|key| counts(key))
        .collect();
    keys.sort_unstable();
    keys
}

/// Whether two answers say the same. Learns which ids stand for each other.
fn same(expected: &Value, actual: &Value, ids: &mut Ids) -> bool {
    match (expected, actual) {
        (Value::Object(old), Value::Object(new)) => {
            let keys = keys(old);
            keys == self::keys(new)
                && keys.into_iter().all(|key| match key {
                    "created_at" | "updated_at" => old[key].is_number() == new[key].is_number(),
                    "data" | "flattened_errors" if old[key].is_array() => {
                        same_members(&old[key], &new[key], ids)
                    }
                    // The YAML of a declarative configuration.
                    "config" if old[key].is_string() => {
                        let yaml = |text: &Value| {
                            serde_norway::from_str(text.as_str().unwrap_or_default())
                        };
                        same(&yaml(&old[key]).unwrap(), &yaml(&new[key]).unwrap(), ids)
                    }
                    _ => same(&old[key], &new[key], ids),
                })
        }
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(old, new)| same(old, new, ids))
        }
        (Value::String(old), Value::String(new)) if old != new && is_id(old) && is_id(new) => {
            !ids.0.values().any(|known| known == old)
                && ids.0.insert(old.clone(), new.clone()).is_none()
        }
        (old, new) => old == new,
    }
}

/// Compares lists whose order follows from the ids.
fn same_members(expected: &Value, actual: &Value, ids: &mut Ids) -> bool {
    let (Value::Array(old), Value::Array(new)) = (expected, actual) else {
        return false;
    };
    let mut left: Vec<&Value> = new.iter().collect();
    old.len() == new.len()
        && old.iter().all(|old| {
            let found = left.iter().position(|new| {
                let mut tried = ids.clone();
                let fits = same(old, new, &mut tried);
                if fits {
                    *ids = tried;
                }
                fits
            });
            found.map(|at| left.remove(at)).is_some()
        })
}
