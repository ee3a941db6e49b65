//! *Pins* requests to a route: edits both, so that Kong gives the route these requests and no
//! others. The route demands a header with its own id, and outranks all routes that are not pinned.
//!
//! The route keeps its paths where it can, because they decide what Kong captures and strips.

use std::collections::BTreeSet;

use serde_json::{Map, json};

use kctl_router::entities::row;
use kctl_router::matching::condition::Test;
use kctl_router::matching::draft::Draft;
use kctl_router::matching::expression::write_path_test;
use kctl_router::matching::route::{MATCHERS, MatchableRoute};

const PIN_HEADER: &str = "x-kctl-route";
/// The highest priority that Kong accepts for an expression.
const MAX_PRIORITY: u64 = (1 << 46) - 1;
/// They stand for "any method", so that variants of a request still reach its route.
const COMMON_METHODS: [&str; 7] = ["DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"];

/// How a pinned route outranks the others.
#[derive(Clone, Copy)]
pub enum Pin {
    /// By an expression. Kong tries these first, in the order of their priorities.
    Expression { priority: u64 },
    /// By its lists of methods, hosts, paths and headers. Kong prefers the route with more of these
    /// lists, then the one without wildcard hosts, then the one with more headers.
    Matchers { header_count: usize },
}

impl Pin {
    /// Chooses an expression only if one of `routes` has one, because not every Kong accepts them.
    pub fn outranking(routes: &[&MatchableRoute]) -> Self {
        if let Some(highest) = routes.iter().filter_map(|route| route.priority()).max() {
            let priority = highest.saturating_add(1).min(MAX_PRIORITY);
            return Self::Expression { priority };
        }
        let most_headers = routes.iter().map(|route| route.header_count()).max();
        Self::Matchers {
            header_count: most_headers.unwrap_or_default() + 1,
        }
    }

    /// Whether Kong may prefer `rival` even to a pinned route.
    pub fn may_lose_to(self, rival: &MatchableRoute) -> bool {
        match self {
            Self::Expression { priority } => rival.priority() >= Some(priority),
            // Kong's calculation overflows, so that a regular expression or its `regex_priority`
            // can outweigh the headers. See `kctl_router::route_table::rank`.
            Self::Matchers { .. } => rival.has_regex_path(),
        }
    }

    pub fn apply(self, route: &mut MatchableRoute, requests: &mut [Draft]) {
        // A rehearsal cannot choose the IP addresses of its requests.
        row::remove_fields(&mut route.row, &["sources", "destinations"]);
        let header_names = self.header_names();
        match self {
            Self::Expression { priority } => write_expression(route, requests, priority),
            Self::Matchers { .. } => write_matchers(route, requests, &header_names),
        }
        for request in requests {
            for name in &header_names {
                request.headers.push((name.clone(), route.id().to_owned()));
            }
        }
    }

    /// With matchers, the pin is repeated in numbered headers, to have more than any other route.
    fn header_names(self) -> Vec<String> {
        match self {
            Self::Expression { .. } => vec![PIN_HEADER.to_owned()],
            Self::Matchers { header_count } => (0..header_count)
                .map(|number| format!("{PIN_HEADER}-{number}"))
                .collect(),
        }
    }
}

fn write_expression(route: &mut MatchableRoute, requests: &[Draft], priority: u64) {
    let header = PIN_HEADER.replace('-', "_");
    let mut terms = keep_passed_terms(route, requests);
    terms.push(format!("http.headers.{header} == \"{}\"", route.id()));
    // Kong allows none of these fields beside an expression.
    row::remove_fields(&mut route.row, &MATCHERS);
    row::remove_fields(&mut route.row, &["regex_priority"]);
    route.row["expression"] = json!(terms.join(" && "));
    route.row["priority"] = json!(priority);
}

/// Returns the terms to keep in the route's expression: the whole original if all `requests` surely
/// match it. Otherwise only the tests of the path that they pass; the route then notes if it loses
/// its captures.
fn keep_passed_terms(route: &mut MatchableRoute, requests: &[Draft]) -> Vec<String> {
    let condition = route.condition();
    if let Some(original) = route.expression()
        && condition.surely_matches_all(requests)
    {
        return vec![format!("({original})")];
    }
    let tests = condition.list_passed_path_tests(requests);
    // The text tells even if kctl cannot parse the expression.
    let has_regex_operator = route.expression().is_some_and(|text| text.contains('~'));
    let keeps_regex = tests.iter().any(|(_, test)| matches!(test, Test::Regex(_)));
    route.has_lost_captures = (has_regex_operator || route.has_regex_path()) && !keeps_regex;
    tests
        .into_iter()
        .map(|(case, test)| write_path_test(case, test))
        .collect()
}

/// Gives the route all four lists, with the values that `requests` have.
fn write_matchers(route: &mut MatchableRoute, requests: &[Draft], header_names: &[String]) {
    let mut methods = BTreeSet::from_iter(row::texts(&route.row["methods"]));
    if methods.is_empty() {
        methods.extend(COMMON_METHODS);
    }
    methods.extend(requests.iter().map(|request| request.method.as_str()));
    route.row["methods"] = json!(methods);
    let hosts: BTreeSet<String> = requests.iter().map(Draft::authority).collect();
    // The pin's headers replace these, but only at the end. The requests do not have them yet, and
    // would fail the test of the paths below because of them.
    row::remove_fields(&mut route.row, &["headers"]);
    route.row["hosts"] = json!(hosts);

    // By now, only the paths can keep a request from matching.
    let has_paths = !row::texts(&route.row["paths"]).is_empty();
    let can_keep_paths = has_paths && route.condition().surely_matches_all(requests);
    if !can_keep_paths {
        route.has_lost_captures = route.has_regex_path();
        route.row["paths"] = json!(["/"]);
    }

    let headers: Map<_, _> = header_names
        .iter()
        .map(|name| (name.clone(), json!([route.id()])))
        .collect();
    route.row["headers"] = headers.into();
}
