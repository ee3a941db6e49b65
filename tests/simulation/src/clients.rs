//! The clients of a simulated node, and the log in which Kong records their answers.
//!
//! Clients use three routes. The tested plugin and the tested configuration are on the first two.
//! An agent reads the log in *samples*, and gives them to the product's recorder.

use std::collections::BTreeSet;

use kctl_protocol::name::PluginName;
use kctl_protocol::routes::{RouteCounts, RouteKey, RouteLabel, RouteSelector, RouteSet};
use kctl_protocol::time::{Period, Timestamp};
use kctl_protocol::timeline::Counts;
use kctl_reconcile::gateway::{Crash, LogHistory, ResponseBatch, TrafficSample, UncaughtError};

use super::configs::ROUTES;
use super::machine::Workers;
use super::requests::{digest, plugin};

/// The number of the plugin that operations under traffic change.
pub const TESTED_PLUGIN: usize = 0;
/// Versions that no other request has.
pub const GOOD_VERSION: u32 = 101;
pub const HARMFUL_VERSION: u32 = 102;

pub const CHANGED_ROUTES: [RouteKey; 2] = [1, 2];
const OTHER_ROUTE: RouteKey = 3;
const LOG_FAULT: &str = "the disk of error.log is full";

/// What a harmful release or value does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Harm {
    #[default]
    FailsEveryRequest,
    FailsItsRoutes,
    FailsOneRoute,
    /// Its routes fail with uncaught errors.
    Throws,
}

#[derive(Clone, Debug)]
pub struct Clients {
    pub harm: Harm,
    /// The tested plugin is only on the first route.
    pub has_one_plugin_route: bool,
    /// Milliseconds between two requests on each route.
    pub interval_ms: u64,
    /// Every request gets a 5xx from then on.
    pub outage: Option<Timestamp>,
    /// Workers crash without this plugin.
    pub required_plugin: Option<PluginName>,
    /// Kong's writes to the log fail.
    pub is_disk_full: bool,
    /// For how long the node has served the harmful release or value.
    pub harmed_ms: u64,
    pub log: Vec<LogEntry>,
    pub served_until: Option<Timestamp>,
}

impl Default for Clients {
    fn default() -> Self {
        Self {
            harm: Harm::default(),
            has_one_plugin_route: false,
            interval_ms: 150,
            outage: None,
            required_plugin: None,
            is_disk_full: false,
            harmed_ms: 0,
            log: Vec::new(),
            served_until: None,
        }
    }
}

/// The answers of one route in one round.
#[derive(Clone, Debug)]
pub struct LogEntry {
    at: Timestamp,
    route: RouteKey,
    counts: RouteCounts,
    /// The worker, if it threw an error.
    throwing_worker: Option<i32>,
    crashed_worker: Option<i32>,
}

/// The Kong that answers.
#[derive(Clone, Copy)]
pub struct Server<'a> {
    pub plugins: &'a Workers,
    pub worker: i32,
    pub has_harmful_value: bool,
    /// The routes on which a value fails every request.
    pub failing_routes: &'a BTreeSet<RouteKey>,
}

impl Clients {
    /// Sends the requests up to `now`. Without a `server`, they get no answer.
    pub fn send_requests(&mut self, server: Option<Server<'_>>, now: Timestamp) {
        let since = self.served_until.replace(now).unwrap_or(now);
        let Some(server) = server else {
            return;
        };
        let harmful = digest(&plugin(TESTED_PLUGIN), HARMFUL_VERSION);
        let mut releases = server.plugins.values().flatten();
        let is_harmed =
            server.has_harmful_value || releases.any(|release| release.digest == harmful);
        if is_harmed || !server.failing_routes.is_empty() {
            self.harmed_ms += now.since(since);
        }

        let requests = (now.0 / self.interval_ms - since.0 / self.interval_ms) as u32;
        if requests == 0 || self.is_disk_full {
            return;
        }
        let has_outage = self.outage.is_some_and(|from| now > from);
        let lacks_plugin = self
            .required_plugin
            .iter()
            .any(|name| !server.plugins.contains_key(name));
        for route in CHANGED_ROUTES.into_iter().chain([OTHER_ROUTE]) {
            let is_hit =
                (is_harmed && self.harm.hits(route)) || server.failing_routes.contains(&route);
            let status = if is_hit || has_outage { 500 } else { 200 };
            self.log.push(LogEntry {
                at: now,
                route,
                counts: RouteCounts::of(requests, status, None),
                throwing_worker: (is_hit && self.harm == Harm::Throws).then_some(server.worker),
                crashed_worker: (lacks_plugin && route == OTHER_ROUTE).then_some(server.worker),
            });
        }
    }

    /// Reads the log from the entry `position` on. An agent that has just started has no position,
    /// and reads the whole log as history.
    pub fn take_sample(&self, position: &mut Option<usize>, worker: i32) -> TrafficSample {
        let log_fault = self.is_disk_full.then(|| LOG_FAULT.to_owned());
        let mut sample = TrafficSample {
            is_counted: !self.is_disk_full,
            serving: [worker].into(),
            unreadable: log_fault.clone(),
            log_fault,
            ..TrafficSample::default()
        };
        match position.replace(self.log.len()) {
            Some(start) => self
                .log
                .iter()
                .skip(start)
                .for_each(|entry| entry.add_to(&mut sample)),
            None => self.read_history(&mut sample),
        }
        sample
    }

    fn read_history(&self, sample: &mut TrafficSample) {
        let mut history = LogHistory::default();
        for entry in &self.log {
            let second = entry.at.minus_ms(entry.at.0 % 1_000);
            match history.responses.last_mut() {
                Some((last, counts)) if *last == second => *counts += entry.counts.into(),
                _ => history.responses.push((second, entry.counts.into())),
            }
            sample.responses.push(entry.to_batch(Some(second)));
        }
        sample.history = Some(history);
    }
}

impl LogEntry {
    fn add_to(&self, sample: &mut TrafficSample) {
        sample.counts += Counts::from(self.counts);
        sample.responses.push(self.to_batch(None));
        sample
            .errors
            .extend(self.throwing_worker.map(|pid| UncaughtError {
                pid,
                plugin: plugin(TESTED_PLUGIN).to_string(),
                file: "handler.lua".into(),
                line: 5,
                message: "made up".into(),
                pattern: None,
            }));
        sample.crashes.extend(self.crashed_worker.map(|pid| Crash {
            pid,
            cause: "on signal 11".into(),
        }));
    }

    fn to_batch(&self, sent_at: Option<Timestamp>) -> ResponseBatch {
        ResponseBatch {
            route: Some(self.route),
            counts: self.counts,
            period: sent_at.map(|at| Period::around(at.0, 1)),
            gateway_errors: 0,
        }
    }
}

impl Harm {
    fn hits(self, route: RouteKey) -> bool {
        match self {
            Self::FailsEveryRequest => true,
            Self::FailsItsRoutes | Self::Throws => CHANGED_ROUTES.contains(&route),
            Self::FailsOneRoute => route == CHANGED_ROUTES[0],
        }
    }
}

impl Clients {
    pub fn select_routes(&self, selector: &RouteSelector) -> RouteSet {
        let mut routes = CHANGED_ROUTES.to_vec();
        if selector.plugin.is_some() {
            routes.truncate(if self.has_one_plugin_route { 1 } else { 2 });
        } else {
            routes.retain(|key| {
                let name = ROUTES[*key as usize - 1];
                let mut scopes = selector.scopes.iter();
                scopes.any(|scope| scope.route.as_ref().is_none_or(|own| own == name))
            });
        }
        let label = |route: RouteKey| RouteLabel {
            name: format!("r{route}"),
            is_certain: true,
            ..RouteLabel::default()
        };
        RouteSet {
            route_count: routes.len() as u32,
            members: routes.iter().map(|route| (*route, label(*route))).collect(),
            ..RouteSet::default()
        }
    }
}
