//! Sorts the [rules](super::rule) of all routes into groups, and those into cohorts: one for each
//! host, and one for logs without hosts.
//!
//! For example, the routes `a.example/pay` and `b.example/pay` are in one group. If the log shows
//! hosts, each route is its own cohort. If not, both appear as `/pay` and share a cohort.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::RouteKey;
use serde_json::json;

use super::candidate::Cohort;
use super::group::{Hosts, RouteBucket, host_name};
use super::inventory::{ParsedRoute, RankedRule};
use super::keys::{combine, describe, hash};
use crate::matching::condition::Test;

/// For each cohort of several routes, their sorted positions in the table.
pub type Cohorts = BTreeMap<RouteKey, Vec<usize>>;

/// One rule of one route.
struct Member<'a> {
    ranked: &'a RankedRule,
    route_position: usize,
    route_key: RouteKey,
    /// The hash of what the rules of a group share.
    group_id: u64,
    /// The hash of its test of the host, if it has one.
    host_id: Option<u64>,
}

pub(super) fn build_groups(routes: &[ParsedRoute]) -> (Vec<RouteBucket>, Cohorts) {
    let mut members = Vec::new();
    for (route_position, route) in routes.iter().enumerate() {
        members.extend(route.rules.iter().map(|ranked| Member {
            ranked,
            route_position,
            route_key: route.entry.key,
            group_id: identify_group(ranked),
            host_id: ranked.rule.host.as_ref().map(identify_host),
        }));
    }
    members.sort_by_key(|member| (member.group_id, member.host_id));

    let mut routes_by_cohort = Cohorts::new();
    let groups = members
        .chunk_by(|one, next| one.group_id == next.group_id)
        .map(|members| build_group(members, &mut routes_by_cohort))
        .collect();
    (groups, routes_by_cohort)
}

fn build_group(members: &[Member], routes_by_cohort: &mut Cohorts) -> RouteBucket {
    let mut hosts = Hosts::default();
    for same_host in members.chunk_by(|one, next| one.host_id == next.host_id) {
        if let Some(test) = &same_host[0].ranked.rule.host {
            let host_id = identify_host(test);
            let cohort = build_cohort(same_host, Some(host_id), routes_by_cohort);
            hosts.add(test, host_id, cohort);
        }
    }
    let all_routes = build_cohort(members, None, routes_by_cohort);
    RouteBucket::new(members[0].group_id, members[0].ranked, all_routes, hosts)
}

/// Builds the cohort of `members`. If it has several routes, `routes_by_cohort` records them.
/// `logged_host` is the host that they all ask for, or `None` for a log without hosts.
fn build_cohort(
    members: &[Member],
    logged_host: Option<u64>,
    routes_by_cohort: &mut Cohorts,
) -> Cohort {
    let positions: BTreeSet<usize> = members.iter().map(|member| member.route_position).collect();
    let key = if positions.len() == 1 {
        members[0].route_key
    } else {
        // The key derives from what the routes share, so that it stays when a route is added.
        let key = hash(&json!([members[0].group_id, logged_host]).to_string());
        routes_by_cohort.insert(key, positions.into_iter().collect());
        key
    };

    Cohort {
        key,
        hidden_tests: combine_hidden_tests(members, logged_host),
    }
}

/// Hashes the members' tests that the log cannot answer, such as a test of a header. Returns `None`
/// if the log alone shows whether a request matches the cohort.
fn combine_hidden_tests(members: &[Member], logged_host: Option<u64>) -> Option<u64> {
    let mut hashes = BTreeSet::new();
    for member in members {
        // One matching member is enough. So if this one has no hidden tests, the cohort has none.
        let member_hash = hash_hidden_tests(member, logged_host)?;
        hashes.insert(member_hash);
    }
    Some(combine(&hashes))
}

/// `None` if the member has no hidden test. In a log without hosts, its host test is hidden too.
fn hash_hidden_tests(member: &Member, logged_host: Option<u64>) -> Option<u64> {
    let hidden_host = match logged_host {
        Some(_) => None,
        None if member.ranked.rule.ignores_host_case => {
            member.host_id.map(|id| hash(&format!("lower {id}")))
        }
        None => member.host_id,
    };
    match (hidden_host, member.ranked.hidden_tests) {
        (Some(host), Some(others)) => Some(hash(&format!("{host} {others}"))),
        (Some(only), None) | (None, Some(only)) => Some(only),
        (None, None) => None,
    }
}

fn identify_host(test: &Test) -> u64 {
    hash(&host_name(test).unwrap_or_else(|| describe(test)))
}

fn identify_group(ranked: &RankedRule) -> u64 {
    let RankedRule {
        rule,
        rank,
        rewritten,
        ..
    } = ranked;
    let path: Vec<_> = rule.path.iter().map(describe).collect();
    let excluded: Vec<_> = rule.excluded_paths.iter().map(describe).collect();
    let mut shared = json!([rule.methods.0, rule.host.is_some(), path, excluded, rank]);
    if rewritten.is_any() {
        shared = json!([shared, rewritten.host, rewritten.method]);
    }
    hash(&shared.to_string())
}
