//! Finds all routes that may match the user's probes. Kong's router then decides among them.

use std::ops::ControlFlow;

use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use kctl_shared::spec::Failure;

use super::credentials;
use super::document::Contents;
use super::gaps::{Gaps, Reason};
use super::lookup::{Lookup, concurrently};
use crate::entities::{Kind, Query};
use crate::matching::condition::Match;
use crate::matching::draft::Draft;
use crate::matching::route::Route;
use crate::plan::{Origin, Request};

/// Keeps the document small if only Kong can evaluate the gateway's routes.
pub const MAX_ROUTES_OF_PROBE: usize = 200;

/// Returns the requests for `probes`, and adds their routes and credentials to `contents`.
pub async fn plan(
    lookup: &Lookup<'_>,
    plugin: &PluginName,
    probes: &[Probe],
    contents: &mut Contents,
    gaps: &mut Gaps,
) -> Result<Vec<Request>, Failure> {
    let mut requests = Vec::new();
    if probes.is_empty() {
        return Ok(requests);
    }
    let candidates = scan_routes(lookup, probes).await?;
    for (probe, routes) in probes.iter().zip(candidates) {
        let place = format!("probe {probe}");
        if routes.len() > MAX_ROUTES_OF_PROBE {
            gaps.add(Reason::ProbeWithManyRoutes, place);
            continue;
        }
        let routes = keep_usable(lookup, routes).await?;
        if routes.is_empty() {
            gaps.add(Reason::ProbeWithoutRoute, place);
            continue;
        }
        match credentials::find(lookup, probe, &routes).await {
            Ok(found) => contents.add_credentials(found),
            Err(reason) => {
                gaps.add(reason, place);
                continue;
            }
        }
        requests.push(Request {
            plugin: plugin.clone(),
            origin: Origin::Probe,
            head: probe.clone(),
            body: String::new(),
            is_https: needs_https(probe, &routes),
        });
        contents.routes.extend(
            routes
                .into_iter()
                .map(|route| (route.real_id.clone(), route)),
        );
    }
    Ok(requests)
}

/// Lists the routes that may match each probe, up to one more than the limit.
async fn scan_routes(lookup: &Lookup<'_>, probes: &[Probe]) -> Result<Vec<Vec<Route>>, Failure> {
    let variants: Vec<_> = probes.iter().map(Draft::variants_of).collect();
    let mut candidates = vec![Vec::new(); probes.len()];
    let mut collect = |row| {
        let route = Route::new(row);
        let condition = route.condition();
        for (variants, routes) in variants.iter().zip(&mut candidates) {
            let has_room = routes.len() <= MAX_ROUTES_OF_PROBE;
            if has_room
                && route.is_http()
                && condition.may_match_any(variants)
                && route.accepts_sni(variants)
            {
                routes.push(route.clone());
            }
        }
        ControlFlow::Continue(())
    };
    lookup
        .source
        .scan(Query::All(Kind::Routes), &mut collect)
        .await?;
    Ok(candidates)
}

async fn keep_usable(lookup: &Lookup<'_>, routes: Vec<Route>) -> Result<Vec<Route>, Failure> {
    let lookups = routes
        .iter()
        .map(|route| lookup.find_obstacle(route))
        .collect();
    let obstacles = concurrently(lookups).await?;
    Ok(routes
        .into_iter()
        .zip(obstacles)
        .filter_map(|(route, obstacle)| obstacle.is_none().then_some(route))
        .collect())
}

/// Whether the route that Kong probably chooses takes only HTTPS.
fn needs_https(probe: &Probe, routes: &[Route]) -> bool {
    let plain = Draft::from_probe(probe, false);
    let secure = Draft::from_probe(probe, true);
    let likely = routes.iter().max_by_key(|route| {
        let condition = route.condition();
        let certainty = condition.evaluate(&plain).max(condition.evaluate(&secure));
        (
            certainty,
            route.priority(),
            route.matcher_count(),
            route.header_count(),
            route.has_regex_path(),
            route.prefix_length(&plain),
        )
    });
    likely.is_some_and(|route| {
        let condition = route.condition();
        route.needs_https()
            || (condition.evaluate(&plain) == Match::No && condition.evaluate(&secure) != Match::No)
    })
}
