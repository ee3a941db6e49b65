//! Finds the route of a request by host, path and method.

use std::cmp::Reverse;

use regex::Regex;
use serde_json::Value;

use crate::kong::db::Data;
use crate::kong::exchange::Incoming;

/// All routes of a node, the oldest first.
#[derive(Debug, Default)]
pub struct NodeRouter {
    routes: Vec<Route>,
}

#[derive(Debug)]
struct Route {
    entity: Value,
    /// Null for a route without a service.
    service: Value,
    hosts: Vec<String>,
    paths: Vec<Pattern>,
    methods: Vec<String>,
}

#[derive(Debug)]
enum Pattern {
    Prefix(String),
    Regex(Regex),
}

/// Ranks patterns: a regular expression beats every prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PathWeight {
    Prefix { length: usize },
    Regex { priority: i64 },
}

/// How one of a route's patterns matches the path of a request. Ordered by weight first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PathMatch {
    weight: PathWeight,
    /// The start of the path that the pattern has matched.
    prefix: String,
}

/// What a request matched.
#[derive(Debug, Clone)]
pub struct RouteMatch {
    /// The route entity.
    pub route: Value,
    /// The service entity; null for a route without one.
    pub service: Value,
    /// The part of the path that the route's own path matched.
    pub path_prefix: String,
}

impl NodeRouter {
    /// Builds a router over the entities of a datastore.
    pub fn build(data: &Data) -> Self {
        let mut routes: Vec<Route> = data
            .all("routes")
            .map(|route| Route::new(route, data))
            .filter(|route| route.service["enabled"] != false)
            .collect();
        routes.sort_by_key(|route| route.entity["created_at"].as_i64());
        Self { routes }
    }

    /// The route that fits best.
    pub fn find(&self, request: &Incoming) -> Option<RouteMatch> {
        let host = request.host_without_port().to_ascii_lowercase();
        let path = request.parts.uri.path();
        let method = request.parts.method.as_str();
        // Among equals, `min_by_key` takes the first, which is the oldest route.
        let (route, path_match) = self
            .routes
            .iter()
            .filter(|route| route.accepts_host(&host) && route.accepts_method(method))
            .filter_map(|route| Some((route, route.match_path(path)?)))
            .min_by_key(|(route, path_match)| Reverse(route.precedence(path_match.weight)))?;
        Some(RouteMatch {
            route: route.entity.clone(),
            service: route.service.clone(),
            path_prefix: path_match.prefix,
        })
    }
}

impl Route {
    fn new(route: &Value, data: &Data) -> Self {
        let service_id = route["service"]["id"].as_str();
        let service = service_id.and_then(|id| data.find("services", id));
        Self {
            entity: route.clone(),
            service: service.cloned().unwrap_or_default(),
            hosts: strings(&route["hosts"]),
            paths: strings(&route["paths"])
                .into_iter()
                .filter_map(Pattern::new)
                .collect(),
            methods: strings(&route["methods"]),
        }
    }

    /// The order of Kong's default router, in which the greater value wins: hosts without
    /// wildcards, then a regular expression, then more criteria, and then `regex_priority` or the
    /// longer prefix.
    fn precedence(&self, path: PathWeight) -> impl Ord + use<> {
        let criteria = usize::from(!self.hosts.is_empty())
            + usize::from(!self.paths.is_empty())
            + usize::from(!self.methods.is_empty());
        let has_plain_hosts =
            self.entity["hosts"].is_array() && !self.hosts.iter().any(|host| host.contains('*'));
        let is_regex = matches!(path, PathWeight::Regex { .. });
        (has_plain_hosts, is_regex, criteria, path)
    }

    fn accepts_host(&self, host: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|pattern| host_matches(pattern, host))
    }

    fn accepts_method(&self, method: &str) -> bool {
        self.methods.is_empty() || self.methods.iter().any(|allowed| allowed == method)
    }

    /// The match of the route's best pattern. A route without paths matches every path.
    fn match_path(&self, path: &str) -> Option<PathMatch> {
        if self.paths.is_empty() {
            return Pattern::Prefix(String::new()).match_path(path, &self.entity);
        }
        self.paths
            .iter()
            .filter_map(|pattern| pattern.match_path(path, &self.entity))
            .max()
    }
}

impl Pattern {
    /// Parses a route's path. A leading `~` marks a regular expression; `None` if that is invalid.
    fn new(path: String) -> Option<Self> {
        match path.strip_prefix('~') {
            Some(regex) => Regex::new(&format!("^(?:{regex})")).ok().map(Self::Regex),
            None => Some(Self::Prefix(path)),
        }
    }

    fn match_path(&self, path: &str, route: &Value) -> Option<PathMatch> {
        Some(PathMatch {
            weight: self.weight(route),
            prefix: self.match_start(path)?,
        })
    }

    fn weight(&self, route: &Value) -> PathWeight {
        match self {
            Self::Prefix(prefix) => PathWeight::Prefix {
                length: prefix.len(),
            },
            Self::Regex(_) => PathWeight::Regex {
                priority: route["regex_priority"].as_i64().unwrap_or_default(),
            },
        }
    }

    fn match_start(&self, path: &str) -> Option<String> {
        match self {
            Self::Prefix(prefix) => path.starts_with(prefix.as_str()).then(|| prefix.clone()),
            Self::Regex(regex) => regex.find(path).map(|found| found.as_str().to_owned()),
        }
    }
}

fn strings(value: &Value) -> Vec<String> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

fn host_matches(pattern: &str, host: &str) -> bool {
    if let Some(suffix) = pattern.strip_prefix('*') {
        return host.ends_with(suffix);
    }
    if let Some(prefix) = pattern.strip_suffix('*') {
        return host.starts_with(prefix);
    }
    pattern.eq_ignore_ascii_case(host)
}
