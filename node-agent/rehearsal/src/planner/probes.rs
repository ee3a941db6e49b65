//! Plans the probes, the requests that the user gives with `--probe`. The rehearsal's Kongs get
//! every route that may match one, so that Kong's own router decides among them.

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::spec::Failure;
use kctl_router::entities::{EntityKind, Query, for_each_row};
use kctl_router::matching::condition::Match;
use kctl_router::matching::draft::{Draft, Scheme};
use kctl_router::matching::route::MatchableRoute;

use super::credentials;
use super::document::Contents;
use super::gaps::{GapReason, Gaps};
use super::lookup::{Lookup, concurrently};
use super::route_search::find_obstacle;
use crate::plan::{PlannedRequest, RequestOrigin};
use crate::stubs::StubAnswers;

/// Keeps the rehearsal small. A route that kctl cannot evaluate may match any probe.
pub const MAX_ROUTES_OF_PROBE: usize = 200;

/// Returns the requests for `probes`. Adds their routes and credentials to `contents`, the entities
/// that the rehearsal's Kongs will load. Adds each probe that cannot be sent to `gaps`.
pub async fn plan(
    lookup: &Lookup<'_>,
    plugin: &PluginName,
    probes: &[Probe],
    contents: &mut Contents,
    gaps: &mut Gaps,
) -> Result<Vec<PlannedRequest>, Failure> {
    let mut requests = Vec::new();
    if probes.is_empty() {
        return Ok(requests);
    }
    let candidates = scan_routes(lookup, probes).await?;
    for (probe, routes) in probes.iter().zip(candidates) {
        let place = format!("probe {probe}");
        if routes.len() > MAX_ROUTES_OF_PROBE {
            gaps.add(GapReason::ProbeWithManyRoutes, place);
            continue;
        }
        let routes = keep_usable(lookup, routes).await?;
        if routes.is_empty() {
            gaps.add(GapReason::ProbeWithoutRoute, place);
            continue;
        }
        match credentials::find(lookup, probe, &routes).await {
            Ok(found) => contents.add_credentials(found),
            Err(reason) => {
                gaps.add(reason, place);
                continue;
            }
        }
        requests.push(PlannedRequest {
            plugin: plugin.clone(),
            origin: RequestOrigin::Probe,
            head: probe.clone(),
            body: String::new(),
            is_https: needs_https(probe, &routes),
            credentials: Vec::new(),
            stubs: StubAnswers::default(),
            variant: None,
        });
        for route in routes {
            contents.add_route(route);
        }
    }
    Ok(requests)
}

/// Lists the routes that may match each probe. A list ends one route beyond the limit, so that the
/// caller sees the excess.
async fn scan_routes(
    lookup: &Lookup<'_>,
    probes: &[Probe],
) -> Result<Vec<Vec<MatchableRoute>>, Failure> {
    // A router may see a probe in several forms: over HTTP or HTTPS, as written or normalized.
    let forms_by_probe: Vec<_> = probes.iter().map(Draft::variants_of).collect();
    let mut candidates = vec![Vec::new(); probes.len()];
    let collect = |row| {
        let route = MatchableRoute::for_rehearsal(row);
        if !route.is_http() {
            return;
        }
        let condition = route.condition();
        for (forms, routes) in forms_by_probe.iter().zip(&mut candidates) {
            let has_room = routes.len() <= MAX_ROUTES_OF_PROBE;
            if has_room && condition.may_match_any(forms) && route.accepts_sni(forms) {
                routes.push(route.clone());
            }
        }
    };
    for_each_row(lookup.source, Query::All(EntityKind::Routes), collect).await?;
    Ok(candidates)
}

/// Drops the routes that no HTTP request can pass, such as those of a disabled service.
async fn keep_usable(
    lookup: &Lookup<'_>,
    routes: Vec<MatchableRoute>,
) -> Result<Vec<MatchableRoute>, Failure> {
    let lookups = routes
        .iter()
        .map(|route| find_obstacle(lookup, route))
        .collect();
    let obstacles = concurrently(lookups).await?;
    Ok(routes
        .into_iter()
        .zip(obstacles)
        .filter_map(|(route, obstacle)| obstacle.is_none().then_some(route))
        .collect())
}

/// Whether the route that Kong probably chooses takes only HTTPS. A probe names no scheme.
fn needs_https(probe: &Probe, routes: &[MatchableRoute]) -> bool {
    let http = Draft::from_probe(probe, Scheme::Http);
    let https = Draft::from_probe(probe, Scheme::Https);
    let likeliest = routes
        .iter()
        .max_by_key(|route| Likelihood::of(route, &http, &https));
    let Some(route) = likeliest else {
        return false;
    };
    let condition = route.condition();
    let matches_only_https =
        condition.evaluate(&http) == Match::No && condition.evaluate(&https) != Match::No;
    route.needs_https() || matches_only_https
}

/// How likely Kong chooses a route for a request. Earlier fields weigh more; after the first, they
/// follow the order of Kong's routers.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Likelihood {
    best_match: Match,
    priority: Option<u64>,
    matcher_count: usize,
    header_count: usize,
    has_regex_path: bool,
    prefix_length: usize,
}

impl Likelihood {
    fn of(route: &MatchableRoute, http: &Draft, https: &Draft) -> Self {
        let condition = route.condition();
        Self {
            best_match: condition.evaluate(http).max(condition.evaluate(https)),
            priority: route.priority(),
            matcher_count: route.matcher_count(),
            header_count: route.header_count(),
            has_regex_path: route.has_regex_path(),
            prefix_length: route.prefix_length(http),
        }
    }
}
