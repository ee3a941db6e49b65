//! Attributes the requests of a recording, as logs of several formats would show them.

use std::collections::BTreeMap;
use std::fmt;

use futures_util::FutureExt as _;
use kctl_protocol::routes::RouteKey;
use kctl_router::entities::EntityStore;
use kctl_router::route_table::{LoggedRequest, MethodSource, RouteInventory, RouteTable, Router};
use serde_json::{Value, json};

#[derive(Default)]
pub struct Tally {
    /// The requests that count only for Kong's route.
    pub exact: usize,
    /// The requests that count for other routes too.
    pub shared: usize,
    /// The requests that do not count for Kong's route.
    pub wrong: Vec<String>,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} exact, {} shared, {} wrong",
            self.exact,
            self.shared,
            self.wrong.len()
        )
    }
}

/// Returns a tally for each format. It leaves out the requests for which Kong found no route.
pub fn replay(recording: &str) -> BTreeMap<&'static str, Tally> {
    let mut tallies: BTreeMap<_, Tally> = BTreeMap::new();
    for section in recording.trim().split("\n\n") {
        let (title, lines) = section.split_once('\n').unwrap();
        let (routes, answers): (Vec<_>, Vec<_>) =
            lines.lines().partition(|line| line.starts_with('{'));
        let mut table = build_table(title, &routes);
        for answer in answers.iter().filter(|line| !line.starts_with('-')) {
            let (name, fields) = answer.split_once(' ').unwrap();
            let route = table.find_by_label(name).unwrap();
            for (log, request) in list_formats(fields) {
                let tally = tallies.entry(log).or_default();
                match table.attribute(&request) {
                    Ok(found) if found.key == route => tally.exact += 1,
                    Ok(found) if includes(&table, found.key, route) => tally.shared += 1,
                    _ => tally.wrong.push(format!("{title}, {log}: {answer}")),
                }
            }
        }
    }
    tallies
}

fn build_table(title: &str, routes: &[&str]) -> RouteTable {
    let [_, major, minor, flavor, _, _] = split_words(title);
    let version = (major.parse().unwrap(), minor.parse().unwrap());
    let router = Router::of(version, |key| (key == "router_flavor").then_some(flavor));
    let routes: Vec<Value> = routes.iter().map(|line| line.parse().unwrap()).collect();
    let stores = [EntityStore::from_declarative(
        &json!({"_format_version": "3.0", "routes": routes}),
    )];
    RouteTable::new(
        RouteInventory::read(&stores, router)
            .now_or_never()
            .unwrap()
            .unwrap(),
    )
}

fn list_formats(fields: &str) -> Vec<(&'static str, LoggedRequest<'_>)> {
    let [status, last_method, host, http_host, method, target] = split_words(fields);
    let mut request = LoggedRequest {
        method: Some(method.as_bytes()),
        method_source: MethodSource::RequestLine,
        host: None,
        target: target.as_bytes(),
        status: status.parse().ok(),
    };
    let mut formats = vec![("$request", request)];
    request.host = Some(http_host.as_bytes());
    formats.push(("$request $http_host", request));
    // A documented limit: `$host` hides a client's capitals, which Kong's router sees.
    if http_host.starts_with(host) {
        request.host = Some(host.as_bytes());
        request.method = Some(last_method.as_bytes());
        request.method_source = MethodSource::Variable;
        formats.push(("$request_method $request_uri $host", request));
    }
    formats
}

fn includes(table: &RouteTable, key: RouteKey, route: RouteKey) -> bool {
    let parts_by_key = BTreeMap::from_iter(table.list_shared_keys());
    let mut parts = parts_by_key.get(&key).into_iter().flatten();
    parts.any(|part| *part == route || includes(table, *part, route))
}

fn split_words<const N: usize>(line: &str) -> [&str; N] {
    Vec::from_iter(line.split(' ')).try_into().unwrap()
}
