//! Sorts the rules of all routes into groups. A [rule](super::rule) is one way to match a route:
//! its methods, one host and one path. The rules of a group differ only in the host, and in tests
//! that no log shows.
//!
//! Within a group, the routes that a log cannot tell apart are [`Lookalikes`], and are counted
//! under one key. For example, `a.example/pay` and `b.example/pay` are in one group. If the log
//! shows hosts, each has its own key. If not, both appear as `/pay` and share a key.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::routes::RouteKey;
use serde_json::json;

use super::candidate::Lookalikes;
use super::group::{Hosts, RuleGroup, host_name};
use super::inventory::{ParsedRoute, RankedRule};
use super::keys::{combine, describe, hash};
use crate::matching::condition::Test;

/// For each key that several lookalikes share, their sorted positions in the table.
pub type LookalikePositions = BTreeMap<RouteKey, Vec<usize>>;

/// One rule of one route.
struct Member<'a> {
    /// The rule, with its rank: its precedence when several rules match a request.
    ranked: &'a RankedRule,
    route_position: usize,
    route_key: RouteKey,
    /// The hash of what the rules of a group share.
    group_id: u64,
    /// The hash of its test of the host, if it has one.
    host_id: Option<u64>,
}

pub(super) fn build_groups(routes: &[ParsedRoute]) -> (Vec<RuleGroup>, LookalikePositions) {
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

    let mut positions_by_key = LookalikePositions::new();
    let groups = members
        .chunk_by(|one, next| one.group_id == next.group_id)
        .map(|members| build_group(members, &mut positions_by_key))
        .collect();
    (groups, positions_by_key)
}

/// `members` are sorted by host. Builds lookalikes for each host, and for a log without hosts.
fn build_group(members: &[Member], positions_by_key: &mut LookalikePositions) -> RuleGroup {
    let mut hosts = Hosts::default();
    for same_host in members.chunk_by(|one, next| one.host_id == next.host_id) {
        if let Some(test) = &same_host[0].ranked.rule.host {
            let host_id = identify_host(test);
            let of_host = build_lookalikes(same_host, Some(host_id), positions_by_key);
            hosts.add(test, host_id, of_host);
        }
    }
    let all_routes = build_lookalikes(members, None, positions_by_key);
    RuleGroup::new(members[0].group_id, members[0].ranked, all_routes, hosts)
}

/// Gives `members` one key. If they belong to several routes, `positions_by_key` records these.
/// `logged_host` is the host that they all ask for, or `None` for a log without hosts.
fn build_lookalikes(
    members: &[Member],
    logged_host: Option<u64>,
    positions_by_key: &mut LookalikePositions,
) -> Lookalikes {
    let positions: BTreeSet<usize> = members.iter().map(|member| member.route_position).collect();
    let key = if positions.len() == 1 {
        members[0].route_key
    } else {
        // The key derives from what the routes share, so that it stays when a route is added.
        let key = hash(&json!([members[0].group_id, logged_host]).to_string());
        positions_by_key.insert(key, positions.into_iter().collect());
        key
    };

    Lookalikes {
        key,
        hidden_tests: combine_hidden_tests(members, logged_host),
    }
}

/// Hashes the members' tests that the log cannot answer, such as a test of a header. Returns `None`
/// if the log alone shows whether a request matches one of them. Only the equality of two
/// hashes matters: a request that passes one set of tests then passes the other too.
fn combine_hidden_tests(members: &[Member], logged_host: Option<u64>) -> Option<u64> {
    let mut hashes = BTreeSet::new();
    for member in members {
        // One matching member is enough. So if this one has no hidden tests, none matter.
        hashes.insert(hash_hidden_tests(member, logged_host)?);
    }
    Some(combine(&hashes))
}

/// `None` if the member has no hidden test. In a log without hosts, its host test is hidden too.
fn hash_hidden_tests(member: &Member, logged_host: Option<u64>) -> Option<u64> {
    let hidden_host = match logged_host {
        Some(_) => None,
        // A test that ignores case accepts more hosts than an exact one, so its hash must differ.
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

/// Hashes what the rules of a group share. Keys derive from it, so its input must stay the same in
/// all versions of the agent.
fn identify_group(ranked: &RankedRule) -> u64 {
    let rule = &ranked.rule;
    let rank = ranked.rank;
    let path: Vec<_> = rule.path.iter().map(describe).collect();
    let excluded: Vec<_> = rule.excluded_paths.iter().map(describe).collect();
    let mut shared = json!([rule.methods.0, rule.host.is_some(), path, excluded, rank]);
    // A rule that tests a host or method set by a plugin, not by the client, is in another group.
    let set_by_plugin = ranked.rewritten;
    if set_by_plugin.is_any() {
        shared = json!([shared, set_by_plugin.host, set_by_plugin.method]);
    }
    hash(&shared.to_string())
}
