//! One of Kong's routes, and the condition under which it matches a request. A route has either an
//! expression, or matchers: lists of methods, hosts, headers and paths.
//!
//! A rehearsal loads a copy of the route into a temporary Kong. Its planner edits that copy, so
//! that its test requests reach it.

use kctl_kong_config::Scope;
use serde_json::{Map, Value, json};

use super::condition::{Case, Condition, Test};
use super::draft::{Draft, RequestField};
use super::expression;
use super::pattern::Pattern;
use super::url::split_port;
use crate::entities::row;

/// The fields by which a route without an expression matches HTTP requests.
pub const MATCHERS: [&str; 4] = ["methods", "hosts", "headers", "paths"];

#[derive(Clone, Debug)]
pub struct MatchableRoute {
    /// Its JSON. The planner may edit it, even the id, before a rehearsal's Kong loads it.
    pub row: Value,
    /// Its id on the real gateway.
    pub real_id: String,
    pub label: String,
    /// The planner has dropped a regular expression from `row`, so plugins lack its captures.
    pub has_lost_captures: bool,
    /// The TLS server names that it demands on the real gateway.
    snis: Value,
}

impl MatchableRoute {
    /// The route as the real gateway has it.
    pub fn unchanged(row: Value) -> Self {
        Self {
            real_id: row::id(&row).to_owned(),
            label: row::label(&row),
            has_lost_captures: false,
            snis: row["snis"].clone(),
            row,
        }
    }

    /// The route without its SNIs, because the requests of a rehearsal have no TLS handshake.
    pub fn for_rehearsal(row: Value) -> Self {
        let mut route = Self::unchanged(row);
        route.row["snis"] = Value::Null;
        // From Kong Enterprise 3.14, the default is HTTPS alone.
        if row::texts(&route.row["protocols"]).is_empty() {
            route.row["protocols"] = json!(["http", "https"]);
        }
        // Kong rejects a route that has nothing left to match by.
        if route.expression().is_none() && route.matcher_count() == 0 {
            route.row["paths"] = json!(["/"]);
        }
        route
    }

    /// Its id in `row`.
    pub fn id(&self) -> &str {
        row::id(&self.row)
    }

    /// The route and its service, as plugin configurations refer to them.
    pub fn scope(&self) -> Scope {
        Scope {
            route: Some(self.real_id.clone()),
            service: row::parent(&self.row, "service").map(str::to_owned),
            ..Scope::default()
        }
    }

    pub fn is_http(&self) -> bool {
        row::has_protocol(&self.row, &["http", "https"])
    }

    pub fn needs_https(&self) -> bool {
        !row::has_protocol(&self.row, &["http"])
    }

    pub fn expression(&self) -> Option<&str> {
        self.row["expression"].as_str()
    }

    /// The priority of its expression. Kong tries routes without one last, and `None` sorts lowest.
    pub fn priority(&self) -> Option<u64> {
        self.expression()
            .map(|_| self.row["priority"].as_u64().unwrap_or_default())
    }

    pub fn header_count(&self) -> usize {
        self.row["headers"].as_object().map_or(0, Map::len)
    }

    /// How many kinds of matchers it has.
    pub fn matcher_count(&self) -> usize {
        MATCHERS
            .iter()
            .filter(|field| self.has_matcher(field))
            .count()
    }

    fn has_matcher(&self, field: &str) -> bool {
        match field {
            "headers" => self.header_count() > 0,
            list => !row::texts(&self.row[list]).is_empty(),
        }
    }

    pub fn has_regex_path(&self) -> bool {
        row::texts(&self.row["paths"])
            .iter()
            .any(|path| path.starts_with('~'))
    }

    /// The length of its longest path that is a prefix of the request's.
    pub fn prefix_length(&self, request: &Draft) -> usize {
        let paths = row::texts(&self.row["paths"]).into_iter();
        paths
            .filter(|path| request.path.starts_with(path))
            .map(str::len)
            .max()
            .unwrap_or_default()
    }

    /// Whether the route's SNIs may accept one of `requests`, if each sends its host as the SNI.
    pub fn accepts_sni(&self, requests: &[Draft]) -> bool {
        // Over plain HTTP there is no SNI to test.
        !self.needs_https() || any_of(&self.snis, host_condition).may_match_any(requests)
    }

    pub fn condition(&self) -> Condition {
        if let Some(text) = self.expression() {
            return expression::parse(text);
        }
        let mut parts = vec![
            any_of(&self.row["methods"], |method| {
                equals(RequestField::Method, method)
            }),
            any_of(&self.row["hosts"], host_condition),
            any_of(&self.row["paths"], path_condition),
        ];
        for (name, values) in self.row["headers"].as_object().into_iter().flatten() {
            parts.push(header_condition(name, values));
        }
        let tests_ip_addresses =
            self.row["sources"][0].is_object() || self.row["destinations"][0].is_object();
        if tests_ip_addresses {
            parts.push(Condition::Unknown);
        }
        Condition::All(parts)
    }
}

/// The condition that one item of `list` matches. An empty list matches every request.
fn any_of(list: &Value, to_condition: impl Fn(&str) -> Condition) -> Condition {
    let parts: Vec<_> = row::texts(list).into_iter().map(to_condition).collect();
    if parts.is_empty() {
        // With no parts, `All` is always true, whereas `Any` would be false.
        Condition::All(parts)
    } else {
        Condition::Any(parts)
    }
}

fn equals(field: RequestField, value: &str) -> Condition {
    Condition::Test(field, Case::Original, Test::Equals(value.into()))
}

/// A host may begin or end with the wildcard `*`, and may have a port.
fn host_condition(authority: &str) -> Condition {
    let (host, port) = split_port(authority);
    let test = match (host.strip_prefix('*'), host.strip_suffix('*')) {
        (Some(suffix), _) => Test::Suffix(suffix.into()),
        (_, Some(prefix)) => Test::Prefix(prefix.into()),
        _ => Test::Equals(host.into()),
    };
    let mut parts = vec![Condition::Test(RequestField::Host, Case::Original, test)];
    parts.extend(port.map(|port| equals(RequestField::Port, port)));
    Condition::All(parts)
}

/// A path is a prefix, or a regular expression after `~`. Kong anchors that at the start.
fn path_condition(path: &str) -> Condition {
    let test = match path.strip_prefix('~') {
        Some(regex) => Test::Regex(Pattern::new(format!("^{}", regex.trim_start_matches('^')))),
        None => Test::Prefix(path.into()),
    };
    Condition::Test(RequestField::Path, Case::Original, test)
}

/// Kong ignores the case of a header's value. `~*` marks a regular expression.
fn header_condition(name: &str, values: &Value) -> Condition {
    any_of(values, |value| {
        let lower = value.to_lowercase();
        let test = match value.strip_prefix("~*") {
            None => Test::Equals(lower),
            Some(regex) if value == lower && row::texts(values).len() == 1 => {
                Test::Regex(Pattern::new(regex.into()))
            }
            // The routers disagree on a pattern with capitals, or among other values.
            Some(_) => return Condition::Unknown,
        };
        Condition::Test(RequestField::Header(name.to_lowercase()), Case::Lower, test)
    })
}
