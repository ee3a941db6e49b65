//! Tells which of two matching routes Kong prefers.
//!
//! A route has either an expression with a priority, or matchers: fields such as `hosts` and
//! `paths`. The order depends on the router, and differs from Kong's documentation.

mod priority;
pub(super) mod traditional;

use std::ops::Not;

use serde::Serialize;

use super::router::{Calculation, Router};
use super::rule::MatchRule;
use crate::entities::row;
use crate::matching::condition::Test;
use crate::matching::route::MatchableRoute;
use crate::matching::url::split_port;

/// The kinds of matchers that are lists. Headers are the only other kind.
pub const LIST_MATCHERS: [&str; 6] = [
    "methods",
    "hosts",
    "paths",
    "snis",
    "sources",
    "destinations",
];
// Their bits in `Matchers::lists`. The first of the six has the highest bit.
const METHODS_BIT: u8 = 1 << 5;
const HOSTS_BIT: u8 = 1 << 4;
const PATHS_BIT: u8 = 1 << 3;
const SNIS_BIT: u8 = 1 << 2;

/// Its JSON is hashed into keys that all nodes must agree on, so the names in it have to stay.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum Rank {
    Expression { priority: u64 },
    Matchers(Matchers),
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Matchers {
    /// One bit for each of [`LIST_MATCHERS`] that the route has.
    lists: u8,
    header_count: u16,
    /// No host has a wildcard.
    has_plain_hosts: bool,
    /// A host names a port.
    has_port: bool,
    path: PathRank,
    /// It has `hosts: []`, which Kong ranks like a plain host.
    #[serde(skip_serializing_if = "Not::not")]
    has_empty_hosts: bool,
    #[serde(skip_serializing_if = "Not::not")]
    has_wildcard_with_port: bool,
    /// Another route has a regular expression with the text of this path, which can make Kong
    /// prefer this route; see [`traditional::mark_promoted_paths`].
    #[serde(skip)]
    has_promoted_path: bool,
}

/// Kong ranks each path of a route by itself. Greater ones win.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum PathRank {
    Prefix { length: usize },
    Regex { priority: i64 },
}

impl Rank {
    /// The rank of `route` when it matches by the path of `rule`.
    pub fn of(route: &MatchableRoute, rule: &MatchRule, router: Router) -> Self {
        if let Some(priority) = route.priority() {
            return Self::Expression { priority };
        }
        let hosts = row::texts(&route.row["hosts"]);
        let mut lists = 0;
        for field in LIST_MATCHERS {
            let has_items = !route.row[field][0].is_null();
            lists = (lists << 1) | u8::from(has_items);
        }
        let has_port = |host: &&str| split_port(host).1.is_some();
        Self::Matchers(Matchers {
            lists,
            header_count: route.header_count().try_into().unwrap_or(u16::MAX),
            has_plain_hosts: !hosts.iter().any(|host| host.contains('*')),
            has_port: hosts.iter().any(has_port),
            path: PathRank::of(route, rule, router),
            has_empty_hosts: hosts.is_empty() && !route.row["hosts"].is_null(),
            has_wildcard_with_port: hosts
                .iter()
                .any(|host| host.contains('*') && has_port(host)),
            has_promoted_path: false,
        })
    }

    /// Whether `router` prefers it if both match. In doubt, neither rank exceeds the other.
    /// With `has_same_host`, both routes match by the same item of `hosts`, or have none.
    pub fn surely_exceeds(&self, rival: &Self, router: Router, has_same_host: bool) -> bool {
        match (router.calculation(), self, rival) {
            (Some(calculation), ..) => priority::surely_exceeds(self, rival, calculation),
            // The traditional router calculates no priorities, and has no expressions.
            (None, Self::Matchers(matchers), Self::Matchers(other)) => {
                traditional::surely_exceeds(matchers, other, has_same_host)
            }
            (None, ..) => false,
        }
    }
}

impl PathRank {
    fn of(route: &MatchableRoute, rule: &MatchRule, router: Router) -> Self {
        let regex = Self::Regex {
            priority: route.row["regex_priority"].as_i64().unwrap_or_default(),
        };
        // Before Kong 3.3, every path of a route has the rank of its best path.
        if router.calculation() == Some(Calculation::ByRoute) {
            if route.has_regex_path() {
                return regex;
            }
            let lengths = row::texts(&route.row["paths"]).into_iter().map(str::len);
            return Self::Prefix {
                length: lengths.max().unwrap_or_default(),
            };
        }
        match rule.path.first() {
            Some(Test::Regex(_)) => regex,
            Some(Test::Prefix(text)) => Self::Prefix { length: text.len() },
            _ => Self::Prefix { length: 0 },
        }
    }
}

impl Matchers {
    fn has(&self, list_bit: u8) -> bool {
        self.lists & list_bit != 0
    }

    fn count_kinds(&self) -> u32 {
        self.lists.count_ones() + u32::from(self.header_count > 0)
    }

    fn counts_as_plain_host(&self) -> bool {
        self.has_empty_hosts || (self.has(HOSTS_BIT) && self.has_plain_hosts)
    }
}
