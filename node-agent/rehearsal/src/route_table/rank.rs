//! Tells which of two matching routes Kong prefers, where all of its routers agree.
//!
//! A route has either an expression with a priority, or *matchers*: fields such as `hosts` and
//! `paths`. Expressions come first. Among the other routes, the one with more kinds of matchers
//! wins, then the one without wildcard hosts, then the one with the better path.

use serde::Serialize;

use super::rule::Rule;
use crate::entities::row;
use crate::matching::condition::Test;
use crate::matching::route::Route;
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
}

/// Kong ranks each path of a route by itself. Greater ones win.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum PathRank {
    Prefix { length: usize },
    Regex { priority: i64 },
}

impl Rank {
    /// The rank of `route` when it matches by the path of `rule`.
    pub fn of(route: &Route, rule: &Rule) -> Self {
        if let Some(priority) = route.priority() {
            return Self::Expression { priority };
        }
        let hosts = row::texts(&route.row["hosts"]);
        let mut lists = 0;
        for field in LIST_MATCHERS {
            let has_items = !route.row[field][0].is_null();
            lists = (lists << 1) | u8::from(has_items);
        }
        let path = match rule.path.first() {
            Some(Test::Regex(_)) => PathRank::Regex {
                priority: route.row["regex_priority"].as_i64().unwrap_or_default(),
            },
            Some(Test::Prefix(text)) => PathRank::Prefix { length: text.len() },
            _ => PathRank::Prefix { length: 0 },
        };
        Self::Matchers(Matchers {
            lists,
            header_count: route.header_count().try_into().unwrap_or(u16::MAX),
            has_plain_hosts: !hosts.iter().any(|host| host.contains('*')),
            has_port: hosts.iter().any(|host| split_port(host).1.is_some()),
            path,
        })
    }

    /// Whether every router prefers it. Where they disagree, neither rank exceeds the other.
    pub fn surely_exceeds(&self, rival: &Self) -> bool {
        match (self, rival) {
            (Self::Expression { priority }, Self::Expression { priority: other }) => {
                priority > other
            }
            (Self::Expression { .. }, Self::Matchers(_)) => true,
            (Self::Matchers(_), Self::Expression { .. }) => false,
            (Self::Matchers(matchers), Self::Matchers(other)) => matchers.surely_exceed(other),
        }
    }
}

impl Matchers {
    fn count_kinds(&self) -> u32 {
        self.lists.count_ones() + u32::from(self.header_count > 0)
    }

    fn surely_exceed(&self, rival: &Self) -> bool {
        let test_same_fields = self.lists == rival.lists
            && self.header_count == rival.header_count
            && self.has_port == rival.has_port;
        // For routes with different matchers, the routers agree only that more kinds win.
        if !test_same_fields {
            return self.count_kinds() > rival.count_kinds();
        }
        if self.has_plain_hosts == rival.has_plain_hosts {
            return self.path > rival.path;
        }
        // Only one has a wildcard host. That usually loses, but the traditional router may prefer
        // it if it has a port or a better path.
        let wildcard_may_win = rival.has_port || rival.path > self.path;
        self.has_plain_hosts && !wildcard_may_win
    }
}
