//! Reads Kong's routes one by one, and keeps only what is needed to attribute logged requests.
//!
//! Each route becomes a list of rules, one for each way to match it: its methods, one host and one
//! path. A rule's rank is its precedence in Kong's router.

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::routes::{RouteKey, RouteProtocol};
use kctl_protocol::spec::Failure;
use serde_json::{Value, json};

use super::keys::{combine, hash};
use super::protocols;
use super::rank::{LIST_MATCHERS, Rank, traditional};
use super::rewrites::{Rewrites, Rewritten};
use super::router::Router;
use super::rule::{self, MatchRule};
use crate::entities::store::mark_regex_paths;
use crate::entities::{EntityKind, EntitySource, Query, for_each_row, row};
use crate::matching::condition::Test;
use crate::matching::route::MatchableRoute;
use crate::matching::url::normalize;

/// The routes of all workspaces, without those of disabled services.
#[derive(Debug, Default)]
pub struct RouteInventory {
    routes: Vec<ParsedRoute>,
    row_count: usize,
    /// Which of Kong's routers the node uses. Each matches and ranks routes differently.
    pub(super) router: Router,
}

/// What a table keeps of a route.
#[derive(Debug)]
pub(super) struct Entry {
    /// Its requests are counted under this number, which is the same on all nodes.
    pub key: RouteKey,
    pub identity: Identity,
    pub service: Option<Arc<Identity>>,
    /// The position of its workspace among those that were read.
    pub workspace: usize,
    pub protocol: RouteProtocol,
    pub is_http: bool,
    pub has_paths: bool,
}

/// The id, name and protocol of a route or a service.
#[derive(Debug)]
pub(super) struct Identity {
    pub id: Box<str>,
    name: Option<Box<str>>,
    pub speaks_grpc: bool,
}

struct Service {
    identity: Arc<Identity>,
    is_enabled: bool,
}

#[derive(Debug)]
pub(super) struct ParsedRoute {
    pub entry: Entry,
    /// The ports to which a stream route is limited; `None` if it may match any.
    pub ports: Option<Vec<u16>>,
    pub rules: Vec<RankedRule>,
    /// A hash of what the route matches, such as its paths. It orders routes with the same key.
    matchers_hash: u64,
}

#[derive(Clone, Debug)]
pub(super) struct RankedRule {
    pub rule: MatchRule,
    pub rank: Rank,
    /// The hash of the tests that no log can answer, such as those of headers; `None` without any.
    pub hidden_tests: Option<u64>,
    /// Whether the rule expects the host or method that a plugin sets, instead of the client's.
    pub rewritten: Rewritten,
}

impl Identity {
    fn of(row: &Value) -> Self {
        Self {
            id: row::id(row).into(),
            name: row["name"].as_str().map(Into::into),
            speaks_grpc: protocols::speaks_grpc(row),
        }
    }

    pub fn label(&self) -> &str {
        self.name.as_ref().unwrap_or(&self.id)
    }
}

impl RouteInventory {
    pub async fn read(workspaces: &[impl EntitySource], router: Router) -> Result<Self, Failure> {
        let mut inventory = Self {
            router,
            ..Self::default()
        };
        for (workspace, source) in workspaces.iter().enumerate() {
            inventory.add_workspace(source, workspace).await?;
        }
        // The traditional router prefers all routes that list the text of the best matching regular
        // expression as a path. So a route's rank depends on other routes, and needs them all read.
        if router.is_traditional() {
            traditional::mark_promoted_paths(&mut inventory.routes);
        }
        // Plugins can rewrite the host and the method that nginx logs. Reading all plugins is slow,
        // so do it only if a route tests these values.
        if inventory.tests_host_or_method() {
            for (workspace, source) in workspaces.iter().enumerate() {
                inventory.add_rewrites(&Rewrites::read(source).await?, workspace);
            }
        }
        Ok(inventory)
    }

    fn tests_host_or_method(&self) -> bool {
        let mut rules = self.routes.iter().flat_map(|route| &route.rules);
        rules.any(|ranked| ranked.rule.tests_host_or_method())
    }

    /// Gives routes further rules, which expect the host or method that a plugin sets.
    fn add_rewrites(&mut self, rewrites: &Rewrites, workspace: usize) {
        self.row_count += rewrites.row_count;
        for route in &mut self.routes {
            if route.entry.workspace == workspace {
                rewrites.add_rules(route);
            }
        }
    }

    async fn add_workspace(
        &mut self,
        source: &dyn EntitySource,
        workspace: usize,
    ) -> Result<(), Failure> {
        let services = read_services(source).await?;
        self.row_count += services.len();

        let add_route = |row: Value| {
            self.row_count += 1;
            let service = row::parent(&row, "service").and_then(|id| services.get(id));
            if service.is_none_or(|service| service.is_enabled) {
                let service = service.map(|service| service.identity.clone());
                self.routes
                    .push(parse_route(row, service, workspace, self.router));
            }
        };
        for_each_row(source, Query::All(EntityKind::Routes), add_route).await
    }

    pub fn has_grpc_routes(&self) -> bool {
        self.routes
            .iter()
            .any(|route| route.entry.protocol == RouteProtocol::Grpc)
    }

    /// How many rows were read.
    pub fn row_count(&self) -> usize {
        self.row_count
    }

    /// Returns the routes with distinct keys, and sorted by them.
    pub(super) fn into_routes(self) -> Vec<ParsedRoute> {
        let mut routes = self.routes;
        routes.sort_by_key(|route| (route.entry.key, route.matchers_hash));
        // Workspaces can have the same names, and unnamed routes the same matchers. Such routes are
        // numbered, in an order that is the same on all nodes.
        for same_key in routes.chunk_by_mut(|one, next| one.entry.key == next.entry.key) {
            for (number, route) in same_key.iter_mut().enumerate().skip(1) {
                route.entry.key = hash(&format!("{} {number}", route.entry.key));
            }
        }
        routes.sort_by_key(|route| route.entry.key);
        routes
    }
}

/// Returns the services by their ids.
async fn read_services(source: &dyn EntitySource) -> Result<BTreeMap<String, Service>, Failure> {
    let mut services = BTreeMap::new();
    let add = |row: Value| {
        let service = Service {
            identity: Arc::new(Identity::of(&row)),
            is_enabled: row::is_enabled(&row),
        };
        services.insert(row::id(&row).to_owned(), service);
    };
    for_each_row(source, Query::All(EntityKind::Services), add).await?;
    Ok(services)
}

fn parse_route(
    mut row: Value,
    service: Option<Arc<Identity>>,
    workspace: usize,
    router: Router,
) -> ParsedRoute {
    // Before Kong 3.0, a regular expression has no `~` in front, so add it.
    if router == Router::Legacy {
        mark_regex_paths(&mut row);
    }
    let identity = Identity::of(&row);
    let matchers_hash = hash_matchers(&row, &LIST_MATCHERS);
    let key = match &identity.name {
        Some(name) => hash(name),
        // Without a database, an unnamed route gets another id on each node and at each reload.
        None => matchers_hash,
    };
    let ports = protocols::list_ports(&row);
    let entry = Entry {
        key,
        protocol: protocols::classify(&row, service.as_deref()),
        identity,
        service,
        workspace,
        is_http: row::has_protocol(&row, &row::HTTP_PROTOCOLS),
        has_paths: row["paths"][0].is_string(),
    };
    let rules = if entry.is_http {
        list_rules(&MatchableRoute::unchanged(row), router)
    } else {
        Vec::new()
    };
    ParsedRoute {
        entry,
        ports,
        rules,
        matchers_hash,
    }
}

fn list_rules(route: &MatchableRoute, router: Router) -> Vec<RankedRule> {
    let mut rules: Vec<_> = rule::expand(&route.condition())
        .into_iter()
        .map(|rule| adapt_paths(rule, router))
        .map(|rule| RankedRule {
            rewritten: Rewritten::default(),
            rank: Rank::of(route, &rule, router),
            hidden_tests: hash_hidden_tests(&route.row, &rule, router),
            rule,
        })
        .collect();
    rules.shrink_to_fit();
    rules
}

/// Adapts the paths of `rule` to `router`. A traditional router matches each alternative of a
/// regular expression only at the start of the path. Before Kong 3.0, it also normalizes prefixes.
fn adapt_paths(mut rule: MatchRule, router: Router) -> MatchRule {
    for test in &mut rule.path {
        match test {
            Test::Regex(pattern) if router.is_traditional() => pattern.anchor_alternatives(),
            Test::Prefix(text) if router == Router::Legacy => *text = normalize(text).into_owned(),
            _ => {}
        }
    }
    rule
}

/// Hashes what a request needs for `rule` and a log does not show. Routes that differ only in their
/// paths get the same hash: a request passes the hidden tests of both or of neither.
fn hash_hidden_tests(route: &Value, rule: &MatchRule, router: Router) -> Option<u64> {
    let mut hashes = Vec::new();
    let has_snis = route["snis"][0].is_string();
    if rule.has_hidden_tests || has_snis {
        // This covers more than the hidden tests, so that only the paths may differ.
        let mut all_but_paths = LIST_MATCHERS.to_vec();
        all_but_paths.retain(|field| *field != "paths");
        hashes.push(hash_matchers(route, &all_but_paths));
    }
    // Kong matches by protocol only in the expressions router, and for websocket routes.
    let tests_protocol =
        matches!(router, Router::Expressions(_)) || row::has_protocol(route, &["ws", "wss"]);
    if tests_protocol && !matches_both_schemes(route) {
        hashes.push(hash(&route["protocols"].to_string()));
    }
    (!hashes.is_empty()).then(|| combine(&hashes))
}

/// Whether the route matches requests with and without TLS.
fn matches_both_schemes(route: &Value) -> bool {
    // A route for HTTPS alone matches plain requests too, and answers them with 426.
    if row::texts(&route["protocols"]) == ["https"] {
        return true;
    }
    row::has_protocol(route, &["http", "grpc"]) && row::has_protocol(route, &["https", "grpcs"])
}

/// Hashes the route's headers, its expression, and the fields named in `lists`, such as `hosts`.
/// A missing list gives the same hash as an empty one.
fn hash_matchers(row: &Value, lists: &[&str]) -> u64 {
    let lists = Vec::from_iter(lists.iter().map(|field| row::list_rows(row, field)));
    let headers = row::sort_fields(&row["headers"]);
    hash(&json!([lists, headers, row["expression"]]).to_string())
}
