//! Finds the route of a request by host, path and method.

use std::cmp::Reverse;

use regex::Regex;
use serde_json::Value;

use crate::kong::db::Data;
use crate::kong::exchange::Incoming;

/// All routes of a node, the most specific first.
#[derive(Debug, Default)]
pub struct Router {
    routes: Vec<Route>,
}

#[derive(Debug)]
struct Route {
    route: Value,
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

impl Router {
    /// Builds a router over the entities of a datastore.
    pub fn build(data: &Data) -> Self {
        let mut routes: Vec<Route> = data
            .all("routes")
            .map(|route| Route::new(route, data))
            .filter(|route| route.service.is_null() || route.service["enabled"] != false)
            .collect();
        routes.sort_by_key(Route::precedence);
        Self { routes }
    }

    /// The first route that fits.
    pub fn find(&self, request: &Incoming) -> Option<RouteMatch> {
        let host = request.host();
        let host = host
            .rsplit_once(':')
            .map_or(host, |(name, _)| name)
            .to_ascii_lowercase();
        let path = request.parts.uri.path();
        let method = request.parts.method.as_str();
        self.routes.iter().find_map(|route| {
            if !route.accepts_host(&host) || !route.accepts_method(method) {
                return None;
            }
            let path_prefix = route.match_path(path)?;
            Some(RouteMatch {
                route: route.route.clone(),
                service: route.service.clone(),
                path_prefix,
            })
        })
    }
}

impl Route {
    fn new(route: &Value, data: &Data) -> Self {
        let service_id = route["service"]["id"].as_str();
        let service = service_id.and_then(|id| data.find("services", id));
        Self {
            route: route.clone(),
            service: service.cloned().unwrap_or_default(),
            hosts: strings(&route["hosts"]),
            paths: strings(&route["paths"])
                .into_iter()
                .filter_map(Pattern::new)
                .collect(),
            methods: strings(&route["methods"]),
        }
    }

    /// The sort key: more criteria come first, then longer paths, then the older route.
    fn precedence(&self) -> impl Ord + use<> {
        let criteria = usize::from(!self.hosts.is_empty())
            + usize::from(!self.paths.is_empty())
            + usize::from(!self.methods.is_empty());
        let longest_path = self.paths.iter().map(Pattern::weight).max().unwrap_or(0);
        let created_at = self.route["created_at"].as_i64().unwrap_or_default();
        (Reverse(criteria), Reverse(longest_path), created_at)
    }

    fn accepts_host(&self, host: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|pattern| host_matches(pattern, host))
    }

    fn accepts_method(&self, method: &str) -> bool {
        self.methods.is_empty() || self.methods.iter().any(|allowed| allowed == method)
    }

    /// The longest start of `path` that the route matches. A route without paths matches any.
    fn match_path(&self, path: &str) -> Option<String> {
        if self.paths.is_empty() {
            return Some(String::new());
        }
        self.paths
            .iter()
            .filter_map(|pattern| pattern.match_start(path))
            .max_by_key(String::len)
    }
}

impl Pattern {
    /// Parses a route's path. A leading `~` marks a regular expression.
    fn new(path: String) -> Option<Self> {
        match path.strip_prefix('~') {
            Some(regex) => Regex::new(&format!("^(?:{regex})")).ok().map(Self::Regex),
            None => Some(Self::Prefix(path)),
        }
    }

    /// Ranks patterns: a regular expression beats every prefix.
    fn weight(&self) -> usize {
        match self {
            Self::Prefix(prefix) => prefix.len(),
            Self::Regex(_) => usize::MAX,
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
