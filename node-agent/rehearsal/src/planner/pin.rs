//! *Pins* requests to a route: edits both, so that Kong gives the route these requests and no
//! others. The route demands a header with its own id, and outranks all routes that are not pinned.
//!
//! The route keeps its paths where it can, because they decide what Kong captures and strips.

use std::collections::BTreeSet;

use serde_json::{Map, json};

use crate::entities::row;
use crate::matching::draft::Draft;
use crate::matching::route::{MATCHERS, Route};

const PIN_HEADER: &str = "x-kctl-route";
/// The highest priority that Kong accepts for an expression.
const MAX_PRIORITY: u64 = (1 << 46) - 1;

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
    pub fn outranking(routes: &[&Route]) -> Self {
        if let Some(highest) = routes.iter().filter_map(|route| route.priority()).max() {
            let priority = highest.saturating_add(1).min(MAX_PRIORITY);
            return Self::Expression { priority };
        }
        let most_headers = routes.iter().map(|route| route.header_count()).max();
        Self::Matchers {
            header_count: most_headers.unwrap_or_default() + 1,
        }
    }

    pub fn apply(self, route: &mut Route, requests: &mut [Draft]) {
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

fn write_expression(route: &mut Route, requests: &[Draft], priority: u64) {
    let header = PIN_HEADER.replace('-', "_");
    let mut expression = format!("http.headers.{header} == \"{}\"", route.id());
    // Keep the original expression for its paths, unless it might turn a request away.
    if let Some(original) = route.expression()
        && route.condition().surely_matches_all(requests)
    {
        expression = format!("({original}) && {expression}");
    }
    // Kong allows none of these fields beside an expression.
    row::remove_fields(&mut route.row, &MATCHERS);
    row::remove_fields(&mut route.row, &["regex_priority"]);
    route.row["expression"] = json!(expression);
    route.row["priority"] = json!(priority);
}

/// Gives the route all four lists, with the values that `requests` have.
fn write_matchers(route: &mut Route, requests: &[Draft], header_names: &[String]) {
    let methods: Vec<&String> = requests.iter().map(|request| &request.method).collect();
    let hosts: BTreeSet<String> = requests.iter().map(Draft::authority).collect();
    // The pin's headers replace these, but only at the end. The requests do not have them yet, and
    // would fail the test of the paths below because of them.
    row::remove_fields(&mut route.row, &["headers"]);
    route.row["methods"] = json!(methods);
    route.row["hosts"] = json!(hosts);

    // By now, only the paths can keep a request from matching.
    let has_paths = !row::texts(&route.row["paths"]).is_empty();
    let can_keep_paths = has_paths && route.condition().surely_matches_all(requests);
    if !can_keep_paths {
        route.row["paths"] = json!(["/"]);
    }

    let headers: Map<_, _> = header_names
        .iter()
        .map(|name| (name.clone(), json!([route.id()])))
        .collect();
    route.row["headers"] = headers.into();
}
