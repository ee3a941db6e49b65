//! Reads Kong's routes row by row, and keeps only what a table needs.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use kctl_shared::routes::RouteKey;
use kctl_shared::spec::Failure;
use serde_json::{Value, json};

use super::rank::{LIST_MATCHERS, Rank};
use super::rule::{self, Rule};
use super::{combine, hash};
use crate::entities::store::mark_regex_paths;
use crate::entities::{Kind, Query, Source, row};
use crate::matching::route::Route;

/// The differences between Kongs that decide whether a route matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// Before Kong 3.0, a regular expression has no `~` in front.
    Legacy,
    /// The flavors `traditional` and `traditional_compatible`.
    Traditional,
    /// It also matches by a route's protocols.
    Expressions,
}

/// The routes of all workspaces, without those of disabled services.
#[derive(Debug, Default)]
pub struct Inventory {
    routes: Vec<ParsedRoute>,
    row_count: usize,
}

/// What a table keeps of a route.
#[derive(Debug)]
pub(super) struct Entry {
    pub key: RouteKey,
    pub identity: Identity,
    pub service: Option<Arc<Identity>>,
    pub workspace: usize,
    pub is_http: bool,
    pub has_paths: bool,
}

#[derive(Debug)]
pub(super) struct Identity {
    pub id: Box<str>,
    name: Option<Box<str>>,
}

#[derive(Debug)]
pub(super) struct ParsedRoute {
    pub entry: Entry,
    pub rules: Vec<RankedRule>,
    matchers_hash: u64,
}

#[derive(Debug)]
pub(super) struct RankedRule {
    pub rule: Rule,
    pub rank: Rank,
    /// Identifies the tests that no log can answer; `None` without such tests.
    pub hidden_tests: Option<u64>,
}

impl Identity {
    fn of(row: &Value) -> Self {
        Self {
            id: row::id(row).into(),
            name: row["name"].as_str().map(Into::into),
        }
    }

    pub fn label(&self) -> &str {
        self.name.as_ref().unwrap_or(&self.id)
    }
}

impl Inventory {
    /// # Errors
    /// Those of the source.
    pub async fn read(workspaces: &[impl Source], router: Router) -> Result<Self, Failure> {
        let mut inventory = Self::default();
        for (workspace, source) in workspaces.iter().enumerate() {
            let mut services = BTreeMap::new();
            let mut add_service = |row: Value| {
                let service = (Arc::new(Identity::of(&row)), row["enabled"] != false);
                services.insert(row::id(&row).to_owned(), service);
                ControlFlow::Continue(())
            };
            source
                .scan(Query::All(Kind::Services), &mut add_service)
                .await?;
            inventory.row_count += services.len();

            let mut add_route = |row: Value| {
                inventory.row_count += 1;
                let service = row::parent(&row, "service").and_then(|id| services.get(id));
                if service.is_none_or(|(_, is_enabled)| *is_enabled) {
                    let service = service.map(|(identity, _)| identity.clone());
                    inventory
                        .routes
                        .push(parse_route(row, service, workspace, router));
                }
                ControlFlow::Continue(())
            };
            source
                .scan(Query::All(Kind::Routes), &mut add_route)
                .await?;
        }
        Ok(inventory)
    }

    /// How many rows were read.
    pub fn row_count(&self) -> usize {
        self.row_count
    }

    /// Returns the routes with distinct keys, and sorted by them.
    pub(super) fn into_routes(self) -> Vec<ParsedRoute> {
        let mut routes = self.routes;
        routes.sort_by_key(|route| (route.entry.key, route.matchers_hash));
        // Workspaces can have the same names, and unnamed routes the same matchers.
        for namesakes in routes.chunk_by_mut(|one, next| one.entry.key == next.entry.key) {
            for (number, route) in namesakes.iter_mut().enumerate().skip(1) {
                route.entry.key = hash(&format!("{} {number}", route.entry.key));
            }
        }
        routes.sort_by_key(|route| route.entry.key);
        routes
    }
}

fn parse_route(
    mut row: Value,
    service: Option<Arc<Identity>>,
    workspace: usize,
    router: Router,
) -> ParsedRoute {
    if router == Router::Legacy {
        mark_regex_paths(&mut row);
    }
    let identity = Identity::of(&row);
    let matchers_hash = hash_matchers(&row, &LIST_MATCHERS);
    let entry = Entry {
        // Without a database, an unnamed route gets another id on each node and at each reload.
        key: identity.name.as_deref().map_or(matchers_hash, hash),
        identity,
        service,
        workspace,
        is_http: row::has_protocol(&row, &row::HTTP_PROTOCOLS),
        has_paths: row["paths"][0].is_string(),
    };
    let rules = if entry.is_http {
        list_rules(&Route::unchanged(row), router)
    } else {
        Vec::new()
    };
    ParsedRoute {
        entry,
        rules,
        matchers_hash,
    }
}

fn list_rules(route: &Route, router: Router) -> Vec<RankedRule> {
    let row = &route.row;
    let has_snis = row["snis"][0].is_string();
    let rank_rule = |rule: Rule| {
        let mut hidden = Vec::new();
        if rule.has_hidden_tests || has_snis {
            let mut lists = LIST_MATCHERS.to_vec();
            lists.retain(|field| *field != "paths");
            hidden.push(hash_matchers(row, &lists));
        }
        if router == Router::Expressions && !matches_both_schemes(row) {
            hidden.push(hash(&row["protocols"].to_string()));
        }
        RankedRule {
            rank: Rank::of(route, &rule),
            hidden_tests: (!hidden.is_empty()).then(|| combine(&hidden)),
            rule,
        }
    };
    let mut rules: Vec<_> = rule::expand(&route.condition())
        .into_iter()
        .map(rank_rule)
        .collect();
    rules.shrink_to_fit();
    rules
}

/// A route for HTTPS alone matches plain requests too, and answers them with 426.
fn matches_both_schemes(row: &Value) -> bool {
    row::texts(&row["protocols"]) == ["https"]
        || (row::has_protocol(row, &["http", "grpc"])
            && row::has_protocol(row, &["https", "grpcs"]))
}

/// Hashes `lists`, the headers and the expression, however the source writes an empty field.
fn hash_matchers(row: &Value, lists: &[&str]) -> u64 {
    let lists: Vec<&[Value]> = lists
        .iter()
        .map(|field| {
            row[*field]
                .as_array()
                .map(Vec::as_slice)
                .unwrap_or_default()
        })
        .collect();
    let headers: BTreeMap<_, _> = row["headers"].as_object().into_iter().flatten().collect();
    hash(&json!([lists, headers, row["expression"]]).to_string())
}
