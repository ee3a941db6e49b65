//! Tells which of two matching routes wins in Kong's `router/traditional.lua`. Kong does this:
//!
//! 1. It puts routes with the same kinds of matchers (hosts, paths and so on) into one category,
//!    and tries the categories with more kinds first.
//! 2. It sorts the routes of a category by their [`Weight`].
//! 3. It picks one host or path that matches the request, from a route of any category. The routes
//!    that name it form a shortlist, which Kong tries first.
//!
//! So a route surely wins only if it sorts first, and is on every shortlist that its rival is on.

use std::collections::BTreeMap;

use super::{HOSTS_BIT, METHODS_BIT, Matchers, PATHS_BIT, PathRank, Rank, SNIS_BIT};
use crate::matching::condition::Test;
use crate::route_table::inventory::ParsedRoute;

/// A greater one sorts first. Each field outweighs all later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Weight {
    has_wildcard_with_port: bool,
    /// The route has the field `hosts` without a wildcard. An empty list counts too.
    counts_as_plain_host: bool,
    has_regex: bool,
    header_count: u16,
    /// The length of a prefix, or the priority of a regular expression.
    path: PathRank,
}

/// Whether Kong surely prefers `route` to `rival` for a request that matches both. With
/// `has_same_host`, both routes match by the same item of `hosts`, or have none.
pub(super) fn surely_exceeds(route: &Matchers, rival: &Matchers, has_same_host: bool) -> bool {
    let category = rank_category(route);
    let rival_category = rank_category(rival);
    if category != rival_category {
        // Without TLS, a route with SNIs matches, but Kong may skip its category.
        return category > rival_category && !route.has(SNIS_BIT);
    }
    // A host can shortlist the rival alone if the route has a wildcard, or the rival names a port.
    let may_lose_by_host = !has_same_host && (!route.has_plain_hosts || rival.has_port);
    // A path can do so if it ranks higher, unless both are regular expressions, or if Kong picks
    // it from a third route (`has_promoted_path`).
    let are_both_regexes = weigh(rival).has_regex && weigh(route).has_regex;
    let may_lose_by_path =
        rival.has_promoted_path || (!are_both_regexes && rival.path > route.path);
    weigh(route) > weigh(rival) && !may_lose_by_host && !may_lose_by_path
}

/// A greater category is tried first: by the number of kinds, and then by the kinds in this order.
fn rank_category(route: &Matchers) -> (u32, [bool; 5]) {
    let kinds = [
        route.has(HOSTS_BIT),
        route.header_count > 0,
        route.has(PATHS_BIT),
        route.has(METHODS_BIT),
        route.has(SNIS_BIT),
    ];
    (route.count_kinds(), kinds)
}

fn weigh(route: &Matchers) -> Weight {
    Weight {
        has_wildcard_with_port: route.has_wildcard_with_port,
        counts_as_plain_host: route.counts_as_plain_host(),
        has_regex: matches!(route.path, PathRank::Regex { .. }),
        header_count: route.header_count,
        path: route.path,
    }
}

/// Sets `has_promoted_path` on the paths that can get on the shortlist through another route.
///
/// Kong picks the matching regular expression with the greatest [`Weight`], and shortlists every
/// path with the same text: that expression in a route with less weight, or an equal prefix.
pub(in crate::route_table) fn mark_promoted_paths(routes: &mut [ParsedRoute]) {
    let mut heaviest: BTreeMap<String, Weight> = BTreeMap::new();
    for ranked in routes.iter().flat_map(|route| &route.rules) {
        if let (Rank::Matchers(matchers), [Test::Regex(pattern)]) =
            (&ranked.rank, &ranked.rule.path[..])
        {
            let weight = weigh(matchers);
            let known = heaviest.entry(pattern.text().into()).or_insert(weight);
            *known = weight.max(*known);
        }
    }
    for ranked in routes.iter_mut().flat_map(|route| &mut route.rules) {
        if let Rank::Matchers(matchers) = &mut ranked.rank {
            matchers.has_promoted_path = match &ranked.rule.path[..] {
                [Test::Regex(pattern)] => heaviest[pattern.text()] > weigh(matchers),
                // The text of a pattern begins with the anchor `^`.
                [Test::Prefix(text)] => heaviest.contains_key(&format!("^{text}")),
                _ => false,
            };
        }
    }
}
