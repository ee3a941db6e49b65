//! Finds the routes whose requests may be logged with another host or method than the client sent.
//!
//! nginx evaluates `$host`, `$http_host` and `$request_method` when it logs, so they show what a
//! plugin has set for the upstream.
//!
//! kctl finds the route of a log line by rules, one for each way to match a route. If a plugin
//! rewrites the route's requests, this module adds a copy of each rule that expects the new value.
//! The original rule stays, because a request may end before that plugin runs.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::spec::Failure;
use serde_json::{Value, json};

use super::inventory::{ParsedRoute, RankedRule};
use super::keys::{describe, hash};
use super::rule::Methods;
use crate::entities::{EntityKind, EntitySource, Query, for_each_row, row};
use crate::matching::condition::Test;
use crate::matching::url::split_port;

/// The tests of a rule that expect a plugin's value instead of the client's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rewritten {
    pub host: bool,
    pub method: bool,
}

impl Rewritten {
    pub fn is_any(self) -> bool {
        self.host || self.method
    }
}

/// What a plugin sets. The value is `None` if the plugin computes it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rewrite {
    Host(Option<String>),
    Method(Option<String>),
}

/// The rewrites of one workspace.
#[derive(Default)]
pub(super) struct Rewrites {
    /// By the id of the plugin's route, or else of its service; `None` for global plugins.
    by_owner: BTreeMap<Option<String>, BTreeSet<Rewrite>>,
    pub row_count: usize,
}

impl Rewrites {
    pub async fn read(source: &dyn EntitySource) -> Result<Self, Failure> {
        let mut rewrites = Self::default();
        let add = |plugin: Value| {
            rewrites.row_count += 1;
            let owner = row::parent(&plugin, "route").or(row::parent(&plugin, "service"));
            for rewrite in list_rewrites(&plugin) {
                rewrites
                    .by_owner
                    .entry(owner.map(str::to_owned))
                    .or_default()
                    .insert(rewrite);
            }
        };
        for_each_row(source, Query::All(EntityKind::Plugins), add).await?;
        Ok(rewrites)
    }

    /// Copies the route's rules for each rewrite that applies to it. Earlier copies are copied too,
    /// because one request may get both a new host and a new method.
    pub fn add_rules(&self, route: &mut ParsedRoute) {
        let service = route.entry.service.as_ref();
        let service_id = service.map(|service| service.id.to_string());
        let route_id = Some(route.entry.identity.id.to_string());
        let owners = [None, service_id, route_id];
        let rewrites: BTreeSet<_> = owners
            .iter()
            .filter_map(|owner| self.by_owner.get(owner))
            .flatten()
            .collect();
        for rewrite in rewrites {
            let copies: Vec<_> = route
                .rules
                .iter()
                .filter_map(|rule| rewrite.copy_rule(rule))
                .collect();
            route.rules.extend(copies);
        }
    }
}

impl Rewrite {
    /// A copy of the rule that expects the new value; `None` if its test is already rewritten.
    fn copy_rule(&self, original: &RankedRule) -> Option<RankedRule> {
        let mut copy = original.clone();
        let replaced_test = match self {
            Self::Host(host) if !original.rewritten.host => {
                let any_host = Test::Contains(String::new());
                copy.rewritten.host = true;
                copy.rule.host = Some(host.clone().map_or(any_host, Test::Equals));
                json!([
                    original.rule.host.as_ref().map(describe),
                    original.rule.ignores_host_case
                ])
            }
            Self::Method(method) if !original.rewritten.method => {
                copy.rewritten.method = true;
                copy.rule.methods = Methods::of_request(method.as_deref().map(str::as_bytes));
                json!(original.rule.methods.0)
            }
            _ => return None,
        };
        // Kong has tested the client's value, which the log no longer shows. So add the replaced
        // test to `hidden_tests`, the hash of the conditions that the log cannot check.
        copy.hidden_tests = Some(hash(
            &json!([replaced_test, original.hidden_tests]).to_string(),
        ));
        Some(copy)
    }

    /// `value` is a host, a template or empty.
    fn of_host(value: &str) -> Self {
        let (host, _port) = split_port(value.trim());
        let is_literal = !host.is_empty() && !host.contains(['$', '{']);
        Self::Host(is_literal.then(|| host.to_owned()))
    }
}

fn list_rewrites(plugin: &Value) -> Vec<Rewrite> {
    if !row::is_enabled(plugin) {
        return Vec::new();
    }
    match plugin["name"].as_str().unwrap_or_default() {
        "grpc-gateway" => vec![Rewrite::Method(Some("POST".into()))],
        "pre-function" | "post-function" => list_rewrites_of_code(&plugin["config"]),
        // Copies and editions of this plugin keep its fields.
        name if name.contains("request-transformer") => list_transformations(&plugin["config"]),
        _ => Vec::new(),
    }
}

/// Reads the `config` of request-transformer. Its headers are `name:value`, or `old:new` to rename.
fn list_transformations(config: &Value) -> Vec<Rewrite> {
    let mut rewrites = Vec::new();
    if let Some(method) = config["http_method"].as_str() {
        rewrites.push(Rewrite::Method(Some(method.to_uppercase())));
    }
    for action in ["rename", "replace", "add", "append"] {
        for header in row::texts(&config[action]["headers"]) {
            match (action, header.to_lowercase().split_once(':')) {
                ("rename", Some((_, "host"))) => rewrites.push(Rewrite::Host(None)),
                (_, Some(("host", value))) => rewrites.push(Rewrite::of_host(value)),
                _ => {}
            }
        }
    }
    rewrites
}

/// Looks for the usual calls in the Lua code of the phase `access`, which follows the router.
fn list_rewrites_of_code(config: &Value) -> Vec<Rewrite> {
    let code = row::texts(&config["access"]).concat().to_lowercase();
    let code = code.replace(char::is_whitespace, "").replace('\'', "\"");
    let list_values = |call| code.split(call).skip(1).map(read_last_argument);
    let hosts =
        list_values("set_header(\"host\",").map(|host| Rewrite::of_host(host.unwrap_or_default()));
    let methods =
        list_values("set_method(").map(|method| Rewrite::Method(method.map(str::to_uppercase)));
    hosts.chain(methods).collect()
}

/// The text of a call's last argument, with which `code` begins; `None` unless it is a literal.
fn read_last_argument(code: &str) -> Option<&str> {
    let (text, rest) = code.strip_prefix('"')?.split_once('"')?;
    rest.starts_with(')').then_some(text)
}
