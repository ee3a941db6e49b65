//! Invents the requests for the sampled routes, and makes sure that each reaches its route.
//!
//! In doubt, the route is *pinned*: it demands a header that only its own requests have, and it
//! outranks the other routes. Probes need their routes unchanged, so there a copy is pinned.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::named_id;
use serde_json::{Map, json};

use crate::entities::row;
use crate::matching::condition::{Condition, Match};
use crate::matching::draft::Draft;
use crate::matching::route::{MATCHERS, Route};
use crate::plan::Request;

const USUAL_METHODS: [&str; 2] = ["GET", "POST"];
const PIN_HEADER: &str = "x-kctl-route";
/// The highest priority that Kong accepts for an expression.
const MAX_PRIORITY: u64 = (1 << 46) - 1;

/// The requests for one sampled route.
pub struct Visit {
    /// Its id in the document.
    pub route_id: String,
    pub requests: Vec<Draft>,
}

/// Adds the sampled routes to `routes`, which has those of the probes. Returns the visits by the
/// real ids of their routes.
pub fn arrange(
    sampled: Vec<&Route>,
    probes: &[Request],
    routes: &mut BTreeMap<String, Route>,
) -> BTreeMap<String, Visit> {
    let probed = routes.clone();
    let sampled: BTreeMap<&str, &Route> = sampled
        .into_iter()
        .map(|route| (route.id(), route))
        .collect();
    let rivals: Vec<(&Route, Condition)> = probed
        .values()
        .chain(sampled.values().copied())
        .map(|route| (route, route.condition()))
        .collect();
    let probes: Vec<Draft> = probes
        .iter()
        .flat_map(|probe| Draft::variants_of(&probe.head))
        .collect();

    let mut visits = BTreeMap::new();
    for (real_id, route) in sampled {
        let mut route = route.clone();
        let condition = route.condition();
        let mut requests = invent_requests(&route, &condition);
        let is_probed = probed.contains_key(real_id);
        let steals_probe = !is_probed && condition.may_match_any(&probes);
        let is_contested = requests
            .iter()
            .any(|request| is_contested(&route, request, &rivals));
        if steals_probe || is_contested || !matches_all(&condition, &requests) {
            if is_probed {
                route.row["id"] = json!(named_id("copies", real_id));
                route.row["name"] = json!(format!("copy-of-{real_id}"));
            }
            pin(&mut route, &mut requests, &rivals);
        }
        let route_id = route.id().to_owned();
        routes.insert(route_id.clone(), route);
        visits.insert(real_id.to_owned(), Visit { route_id, requests });
    }
    visits
}

/// Invents one or two requests that match the route as well as possible.
fn invent_requests(route: &Route, condition: &Condition) -> Vec<Draft> {
    let mut seen = BTreeSet::new();
    // The route's own methods stay in front if no request matches.
    let mut methods = condition.named_methods();
    methods.sort_by_key(|method| (!USUAL_METHODS.contains(method), *method));
    methods.extend(USUAL_METHODS);
    methods.retain(|method| seen.insert(*method));

    let drafts = methods
        .into_iter()
        .map(|method| Draft::new(method, route.needs_https()));
    let mut requests: Vec<Draft> = drafts
        .filter(Draft::is_sendable)
        .map(|draft| condition.fit(draft))
        .collect();
    let best = requests
        .iter()
        .map(|request| condition.evaluate(request))
        .max();
    requests.retain(|request| Some(condition.evaluate(request)) == best);
    requests.truncate(USUAL_METHODS.len());
    requests
}

fn matches_all(condition: &Condition, requests: &[Draft]) -> bool {
    requests
        .iter()
        .all(|request| condition.evaluate(request) == Match::Yes)
}

/// Whether Kong may give `request` to another route.
fn is_contested(route: &Route, request: &Draft, rivals: &[(&Route, Condition)]) -> bool {
    rivals.iter().any(|(rival, condition)| {
        rival.id() != route.id()
            && condition.evaluate(request) != Match::No
            && !surely_outranks(route, rival, request)
    })
}

/// Covers the common cases on which all routers agree: a higher priority, or a longer prefix.
fn surely_outranks(route: &Route, rival: &Route, request: &Draft) -> bool {
    if route.expression().is_some() || rival.expression().is_some() {
        return route.priority() > rival.priority();
    }
    let differs_only_in_paths = ["methods", "hosts", "headers"]
        .iter()
        .all(|field| route.row[field] == rival.row[field]);
    let has_one_prefix = row::texts(&rival.row["paths"]).len() == 1 && !rival.has_regex_path();
    differs_only_in_paths
        && has_one_prefix
        && route.prefix_length(request) > rival.prefix_length(request)
}

fn pin(route: &mut Route, requests: &mut [Draft], rivals: &[(&Route, Condition)]) {
    row::remove_fields(&mut route.row, &["sources", "destinations"]);
    let headers = match rivals
        .iter()
        .filter_map(|(rival, _)| rival.priority())
        .max()
    {
        Some(highest) => pin_by_expression(route, requests, highest),
        None => {
            let most_headers = rivals.iter().map(|(rival, _)| rival.header_count()).max();
            pin_by_matchers(route, requests, most_headers.unwrap_or_default())
        }
    };
    for request in requests {
        request.headers.extend(
            headers
                .iter()
                .map(|name| (name.clone(), route.id().to_owned())),
        );
    }
}

/// Returns the names of the headers that the route now demands.
fn pin_by_expression(route: &mut Route, requests: &[Draft], highest_priority: u64) -> Vec<String> {
    let mut expression = format!(
        "http.headers.{} == \"{}\"",
        PIN_HEADER.replace('-', "_"),
        route.id()
    );
    // The real expression decides what Kong captures and strips from the path.
    if let Some(real) = route.expression()
        && matches_all(&route.condition(), requests)
    {
        expression = format!("({real}) && {expression}");
    }
    row::remove_fields(&mut route.row, &MATCHERS);
    row::remove_fields(&mut route.row, &["regex_priority"]);
    route.row["expression"] = json!(expression);
    route.row["priority"] = json!(highest_priority.min(MAX_PRIORITY - 1) + 1);
    vec![PIN_HEADER.to_owned()]
}

/// Kong prefers the route with more kinds of matchers, then with plain hosts, then with more
/// headers. Returns the names of the headers that the route now demands.
fn pin_by_matchers(route: &mut Route, requests: &[Draft], most_headers: usize) -> Vec<String> {
    row::remove_fields(&mut route.row, &["headers"]);
    route.row["methods"] = requests
        .iter()
        .map(|request| request.method.clone())
        .collect();
    route.row["hosts"] = json!(
        requests
            .iter()
            .map(Draft::authority)
            .collect::<BTreeSet<_>>()
    );
    // The real paths stay if they can, because they decide what Kong captures and strips.
    if row::texts(&route.row["paths"]).is_empty() || !matches_all(&route.condition(), requests) {
        route.row["paths"] = json!(["/"]);
    }
    let names: Vec<String> = (0..=most_headers)
        .map(|number| format!("{PIN_HEADER}-{number}"))
        .collect();
    let headers: Map<_, _> = names
        .iter()
        .map(|name| (name.clone(), json!([route.id()])))
        .collect();
    route.row["headers"] = headers.into();
    names
}
