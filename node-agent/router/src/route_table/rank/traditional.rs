//! The order of Kong's `router/traditional.lua`.
//!
//! Kong puts routes with the same kinds of matchers into one category, and tries the categories
//! with more kinds first. It sorts the routes of each. But it first reduces them to those that name
//! one matching host or path, which it takes from any category. So a route surely wins only if it
//! sorts first, and stays in every reduced list that its rival can be in.

use std::collections::BTreeMap;

use super::{HOSTS_BIT, METHODS_BIT, Matchers, PATHS_BIT, PathRank, Rank, SNIS_BIT};
use crate::matching::condition::Test;
use crate::route_table::inventory::ParsedRoute;

/// A greater one sorts first. Each field outweighs all later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Weight {
    has_wildcard_with_port: bool,
    has_plain_hosts: bool,
    has_regex: bool,
    header_count: u16,
    path: PathRank,
}

pub(super) fn surely_exceeds(route: &Matchers, rival: &Matchers, has_same_host: bool) -> bool {
    let category = rank_category(route);
    let rival_category = rank_category(rival);
    if category != rival_category {
        // Without TLS, a route with SNIs matches, but Kong may skip its category.
        return category > rival_category && !route.has(SNIS_BIT);
    }
    let is_listed_by_host = has_same_host || (route.has_plain_hosts && !rival.has_port);
    let are_both_regexes = weigh(rival).has_regex && weigh(route).has_regex;
    let is_listed_by_path =
        !rival.has_promoted_path && (are_both_regexes || route.path >= rival.path);
    weigh(route) > weigh(rival) && is_listed_by_host && is_listed_by_path
}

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
        has_plain_hosts: route.counts_as_plain_host(),
        has_regex: matches!(route.path, PathRank::Regex { .. }),
        header_count: route.header_count,
        path: route.path,
    }
}

/// Marks the paths that another route can put into the reduced list. Kong makes that list from the
/// text of the heaviest regular expression that matches.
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
                [Test::Prefix(text)] => heaviest.contains_key(&format!("^{text}")),
                _ => false,
            };
        }
    }
}
