//! Tests a logged request against a group: the routes that have the same methods, path and rank
//! (their precedence in Kong's router). So the path is tested once, even if thousands of routes
//! differ only in a host or a header. Those that the log cannot tell apart are [`Lookalikes`].

use kctl_protocol::routes::RouteKey;
use rustc_hash::FxHashMap;

use super::candidate::{Lookalikes, RouteCandidate};
use super::inventory::RankedRule;
use super::keys::describe;
use super::rank::Rank;
use super::request::RouterRequest;
use super::rewrites::Rewritten;
use super::rule::Methods;
use crate::matching::condition::{Match, Test};

/// With thousands of routes, most of a request's time goes to misses of the CPU's cache. So a group
/// fills exactly one cache line, and what few requests need is behind a pointer.
#[derive(Debug)]
#[repr(align(64))]
pub struct RuleGroup {
    methods: Methods,
    rank: Rank,
    /// nginx logs the host and method that a plugin has set for the upstream. For routes with such
    /// a plugin, a second group expects the new values. This says which values it expects.
    rewritten: Rewritten,
    all_routes: Lookalikes,
    /// Its only test of the URL is a prefix of the path. The index of paths has checked that
    /// already, so `url_tests` need not be read.
    tests_only_prefix: bool,
    /// It matches every host and path.
    is_catch_all: bool,
    url_tests: Box<UrlTests>,
}

#[derive(Debug)]
struct UrlTests {
    /// The hash of what the group's routes share. It finds the same group in another table.
    group_id: u64,
    path: Box<[Test]>,
    excluded_paths: Box<[Test]>,
    hosts: Hosts,
}

impl RuleGroup {
    /// `ranked` has the methods and the tests of the path that all routes of the group share.
    pub(super) fn new(id: u64, ranked: &RankedRule, all_routes: Lookalikes, hosts: Hosts) -> Self {
        let rule = &ranked.rule;
        let has_one_prefix = matches!(rule.path[..], [Test::Prefix(_)]);
        let is_root = |test: &Test| matches!(test, Test::Prefix(text) if text == "/");
        Self {
            methods: rule.methods,
            rank: ranked.rank,
            rewritten: ranked.rewritten,
            all_routes,
            tests_only_prefix: has_one_prefix && rule.excluded_paths.is_empty() && hosts.is_empty(),
            is_catch_all: hosts.is_empty() && rule.path.iter().all(is_root),
            url_tests: Box::new(UrlTests {
                group_id: id,
                path: rule.path.as_slice().into(),
                excluded_paths: rule.excluded_paths.as_slice().into(),
                hosts,
            }),
        }
    }

    /// The key of all its routes together.
    pub fn key(&self) -> RouteKey {
        self.all_routes.key
    }

    pub fn path_tests(&self) -> &[Test] {
        &self.url_tests.path
    }

    /// Whether the group may match `path` by a test that spells out `segment`. For the path
    /// `/tags/1` and the segment `tags`, the prefix `/tags` does, and the prefix `/` does not.
    pub fn names_segment(&self, path: &str, segment: &str) -> bool {
        self.path_tests()
            .iter()
            .any(|test| test.evaluate(path) != Match::No && describe(test).contains(segment))
    }

    /// Whether Kong tests the host for its routes.
    pub fn matches_by_host(&self) -> bool {
        self.has_hosts() && !self.rewritten.host
    }

    fn has_hosts(&self) -> bool {
        // This shortcut spares most groups a read of `url_tests`.
        if self.tests_only_prefix {
            return false;
        }
        !self.url_tests.hosts.is_empty()
    }

    /// Adds the routes that may match `request`. The index must have found the group for its path.
    pub fn add_candidates(&self, request: &RouterRequest, candidates: &mut Vec<RouteCandidate>) {
        // Skip a group for a rewritten host or method if the log line cannot show that value. The
        // same routes are also in a group for the client's values.
        let lacks_rewritten_host = self.rewritten.host && request.host.is_none();
        let lacks_rewritten_method = self.rewritten.method && !request.may_have_new_method;
        if lacks_rewritten_host || lacks_rewritten_method {
            return;
        }
        let method_and_path = self.evaluate_method_and_path(request);
        if method_and_path == Match::No {
            return;
        }
        let mut add = |routes, host_id, host_match| {
            candidates.push(RouteCandidate {
                routes,
                rank: self.rank,
                visible_match: method_and_path.and(host_match),
                host_id,
                is_rewritten: self.rewritten.is_any(),
                is_catch_all: self.is_catch_all,
            });
        };
        match request.host {
            Some(host) if self.has_hosts() => {
                let visit =
                    |found: &HostRoutes, result| add(found.routes, Some(found.host_id), result);
                self.url_tests
                    .hosts
                    .visit_matching(host, request.has_capitals, visit);
            }
            // The log or the routes name no host, so the host rules out no route.
            _ => add(self.all_routes, None, Match::Yes),
        }
    }

    fn evaluate_method_and_path(&self, request: &RouterRequest) -> Match {
        let mut result = self.methods.evaluate(request.methods);
        if result == Match::No || self.tests_only_prefix {
            return result;
        }
        for test in &self.url_tests.path {
            result = result.and(test.evaluate(request.path));
        }
        for test in &self.url_tests.excluded_paths {
            result = result.and(test.evaluate(request.path).negate());
        }
        result
    }
}

#[derive(Debug)]
struct HostRoutes {
    host_id: u64,
    routes: Lookalikes,
}

/// The routes for each host of a group.
#[derive(Debug, Default)]
pub struct Hosts {
    /// By [`host_name`].
    named: FxHashMap<String, HostRoutes>,
    /// Whether `named` has a name such as `.example.com`.
    has_wildcards: bool,
    /// Hosts such as `example.*`, which have to be tested one by one.
    others: Vec<(Test, HostRoutes)>,
}

impl Hosts {
    pub fn add(&mut self, test: &Test, host_id: u64, routes: Lookalikes) {
        let routes = HostRoutes { host_id, routes };
        match host_name(test) {
            Some(name) => {
                self.has_wildcards |= name.starts_with('.');
                self.named.insert(name, routes);
            }
            None => self.others.push((test.clone(), routes)),
        }
    }

    fn is_empty(&self) -> bool {
        self.named.is_empty() && self.others.is_empty()
    }

    /// Visits the routes that may match `host`, which is in lower case. If the logged host had
    /// capitals, no match is sure, because Kong compares hosts case-sensitively.
    fn visit_matching(
        &self,
        host: &str,
        has_capitals: bool,
        mut visit: impl FnMut(&HostRoutes, Match),
    ) {
        let name_match = if has_capitals {
            Match::Maybe
        } else {
            Match::Yes
        };
        if let Some(routes) = self.named.get(host) {
            visit(routes, name_match);
        }
        if self.has_wildcards {
            // For `a.example.com`, these are `.example.com` and `.com`.
            let domains = host.match_indices('.').map(|(dot, _)| &host[dot..]);
            for routes in domains.filter_map(|domain| self.named.get(domain)) {
                visit(routes, name_match);
            }
        }
        for (test, routes) in &self.others {
            let result = if has_capitals {
                Match::Maybe
            } else {
                test.evaluate(host)
            };
            if result != Match::No {
                visit(routes, result);
            }
        }
    }
}

/// The name under which a map can find the host: `example.com`, or `.example.com` for
/// `*.example.com`. It is in lower case, like nginx's `$host`. `None` for any other test.
pub fn host_name(test: &Test) -> Option<String> {
    match test {
        Test::Equals(name) if !name.starts_with('.') => Some(name.to_ascii_lowercase()),
        Test::Suffix(domain) if domain.starts_with('.') => Some(domain.to_ascii_lowercase()),
        _ => None,
    }
}

/// Takes over the equal path tests of `former` groups, so that no pattern is compiled twice.
pub fn inherit_compiled_paths(groups: &mut [RuleGroup], former: Vec<RuleGroup>) {
    let mut former_paths: FxHashMap<_, _> = former
        .into_iter()
        .filter(|group| !group.tests_only_prefix)
        .map(|group| (group.url_tests.group_id, group.url_tests.path))
        .collect();
    for group in groups {
        if let Some(path) = former_paths.remove(&group.url_tests.group_id) {
            group.url_tests.path = path;
        }
    }
}
