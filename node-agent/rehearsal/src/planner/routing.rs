//! Invents requests that reach the sampled routes, on which the rehearsal tests a plugin.
//!
//! If a request may go to another route, its own route is [pinned](super::pin): it demands a header
//! that only its requests have. But the user's probes must find their routes unchanged. So if a
//! probe may match the route too, a copy of it is pinned.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::named_id;
use kctl_router::entities::row;
use kctl_router::matching::condition::{Condition, Match};
use kctl_router::matching::draft::{Draft, Scheme};
use kctl_router::matching::route::MatchableRoute;
use serde_json::json;

use super::pin::Pin;
use super::samples::ChosenSample;
use crate::plan::PlannedRequest;

const USUAL_METHODS: [&str; 2] = ["GET", "POST"];
const MAX_REQUESTS_OF_ROUTE: usize = 2;

/// A sampled route as the rehearsal's Kongs get it, with the requests that reach it.
pub struct RouteRequests {
    pub route: MatchableRoute,
    pub requests: Vec<Draft>,
}

/// Plans the requests for each sampled route. Both maps are keyed by the routes' ids on the real
/// gateway.
pub fn plan_requests(
    samples: &[ChosenSample],
    probes: &[PlannedRequest],
    probed_routes: &BTreeMap<String, MatchableRoute>,
) -> BTreeMap<String, RouteRequests> {
    // Several configurations may be sampled on one route.
    let sampled_routes: BTreeMap<&str, &MatchableRoute> = samples
        .iter()
        .map(|sample| (sample.route.id(), &sample.route))
        .collect();
    let mut all_routes: Vec<&MatchableRoute> = probed_routes.values().collect();
    all_routes.extend(sampled_routes.values());

    let routing = Routing {
        pin: Pin::outranking(&all_routes),
        rivals: all_routes
            .into_iter()
            .map(|route| (route, route.condition()))
            .collect(),
        probes: probes
            .iter()
            .flat_map(|probe| Draft::variants_of(&probe.head))
            .collect(),
        requests: sampled_routes
            .iter()
            .map(|(id, route)| (*id, invent_requests(route)))
            .collect(),
        probed_routes,
    };
    sampled_routes
        .iter()
        .map(|(id, route)| (id.to_string(), routing.plan_route(route)))
        .collect()
}

/// The routes and probes that a sampled route may collide with, and the means to pin it.
struct Routing<'a> {
    /// All routes of the rehearsal.
    rivals: Vec<(&'a MatchableRoute, Condition)>,
    probes: Vec<Draft>,
    /// The requests of each sampled route, by its id.
    requests: BTreeMap<&'a str, Vec<Draft>>,
    probed_routes: &'a BTreeMap<String, MatchableRoute>,
    pin: Pin,
}

impl Routing<'_> {
    fn plan_route(&self, route: &MatchableRoute) -> RouteRequests {
        let condition = route.condition();
        let mut requests = self.requests[route.id()].clone();

        let is_probed = self.probed_routes.contains_key(route.id());
        let may_take_foreign_request = !is_probed
            && (condition.may_match_any(&self.probes) || self.may_defeat_pin(route, &condition));
        let may_miss_own_request = !condition.surely_matches_all(&requests);
        let may_lose_own_request = requests
            .iter()
            .any(|request| self.may_go_to_rival(request, route));

        let mut route = route.clone();
        if may_take_foreign_request || may_miss_own_request || may_lose_own_request {
            if is_probed {
                rename_as_copy(&mut route);
            }
            self.pin.apply(&mut route, &mut requests);
        }
        RouteRequests { route, requests }
    }

    /// Whether `route` may take the requests of another sampled route, even if that is pinned. Two
    /// pinned routes never compete.
    fn may_defeat_pin(&self, route: &MatchableRoute, condition: &Condition) -> bool {
        let mut others = self.requests.iter().filter(|(id, _)| **id != route.id());
        self.pin.may_lose_to(route) && others.any(|(_, requests)| condition.may_match_any(requests))
    }

    fn may_go_to_rival(&self, request: &Draft, intended: &MatchableRoute) -> bool {
        self.rivals
            .iter()
            .filter(|(rival, _)| rival.id() != intended.id())
            .filter(|(_, condition)| condition.evaluate(request) != Match::No)
            .any(|(rival, _)| !surely_outranks(intended, rival, request))
    }
}

fn rename_as_copy(route: &mut MatchableRoute) {
    route.row["id"] = json!(named_id("copies", &route.real_id));
    route.row["name"] = json!(format!("copy-of-{}", route.real_id));
}

/// Invents a request for each method, and keeps those that match the route best.
fn invent_requests(route: &MatchableRoute) -> Vec<Draft> {
    let condition = route.condition();
    let scheme = if route.needs_https() {
        Scheme::Https
    } else {
        Scheme::Http
    };
    let mut requests: Vec<Draft> = list_methods(&condition)
        .into_iter()
        .map(|method| Draft::new(method, scheme))
        .filter(Draft::is_sendable)
        .map(|draft| condition.fit(draft))
        .collect();
    let best_match = requests
        .iter()
        .map(|request| condition.evaluate(request))
        .max();
    requests.retain(|request| Some(condition.evaluate(request)) == best_match);
    requests.truncate(MAX_REQUESTS_OF_ROUTE);
    requests
}

/// The methods to try, the best first: the usual ones that the route names, the others that it
/// names, and then the remaining usual ones.
fn list_methods(condition: &Condition) -> Vec<&str> {
    let named = BTreeSet::from_iter(condition.named_methods());
    let usual = BTreeSet::from(USUAL_METHODS);
    named
        .intersection(&usual)
        .chain(named.difference(&usual))
        .chain(usual.difference(&named))
        .copied()
        .collect()
}

/// Whether Kong prefers `route` if both match. It knows only the common cases on which all of
/// Kong's routers agree: a higher priority, or a longer prefix of the path.
fn surely_outranks(route: &MatchableRoute, rival: &MatchableRoute, request: &Draft) -> bool {
    if route.expression().is_some() || rival.expression().is_some() {
        return route.priority() > rival.priority();
    }
    let differs_only_in_paths = ["methods", "hosts", "headers"]
        .iter()
        .all(|field| route.row[field] == rival.row[field]);
    if !differs_only_in_paths {
        return false;
    }
    let rival_has_one_prefix =
        row::texts(&rival.row["paths"]).len() == 1 && !rival.has_regex_path();
    rival_has_one_prefix && route.prefix_length(request) > rival.prefix_length(request)
}
