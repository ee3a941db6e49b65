//! Merges what the nodes of a group report about one problem into an incident. The status then
//! blames the same change on all nodes, and suggests the same command.

use std::collections::BTreeSet;

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::LaterReport;
use kctl_protocol::time::Timestamp;
use kctl_protocol::timeline::Counts;
use kctl_rollout::route_watches::part_key;
use kctl_rollout::traffic::later;
use kctl_rollout::traffic::later::routes::RouteHarm;
use kctl_rollout::traffic::node_traffic::NodeTraffic;
use kctl_rollout::traffic::ongoing::{self, ErrorSeries};

use crate::ViewSources;

/// A series of errors that follows another within this time continues it.
const RECURRENCE_MS: u64 = 60_000;
/// The share of uncaught errors among a node's 5xx is measured over this time.
const RECENT_TRAFFIC_MS: u64 = 10_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    /// The plugin with this name throws, or its server exits.
    Errors(String),
    /// Harm that names no plugin, such as crashes, more 5xx or slower requests.
    Harm(Code),
}

/// A problem in a whole group.
pub(super) struct Incident<'a> {
    /// The node on which it began.
    pub node: &'a NodeId,
    pub plugin: Option<&'a str>,
    /// The releases of `plugin` that have errors.
    pub releases: BTreeSet<Digest>,
    pub began_at: Timestamp,
    pub latest_at: Timestamp,
    /// The errors resumed after a short pause, so the problem is older than `began_at`.
    pub is_recurring: bool,
    /// How long workers need to get a configuration.
    pub config_delay_ms: u64,
    pub clue: RouteClue<'a>,
}

/// What the traffic of single routes says about the cause. Agents count the routes of each recent
/// operation or revision under a key, which [`part_key`] builds.
pub(super) enum RouteClue<'a> {
    None,
    /// The harm is on the routes of the change with this key, and began after it.
    Blames(String),
    /// The routes of the changes with these keys are fine, so those are not the cause.
    Spares(&'a BTreeSet<String>),
}

impl<'a> ViewSources<'a> {
    pub(super) fn find_incident(
        &self,
        group: &'a GroupName,
        problem: &Problem,
    ) -> Option<Incident<'a>> {
        match problem {
            Problem::Errors(plugin) => self.merge_errors(self.list_ongoing_errors(group), plugin),
            Problem::Harm(code) => self
                .find_errors_behind(group, code)
                .or_else(|| self.merge_harm(group, code)),
        }
    }

    fn list_ongoing_errors(&self, group: &'a GroupName) -> Vec<ErrorSeries<'a>> {
        self.state
            .nodes_of(group)
            .flat_map(|(node, _)| ongoing::list(self.state, self.fleet, node, self.now))
            .collect()
    }

    /// The uncaught errors that explain the harm with this code.
    fn find_errors_behind(&self, group: &'a GroupName, code: &Code) -> Option<Incident<'a>> {
        let errors = self.list_ongoing_errors(group);
        let plugin = self.find_plugin_behind(code, &errors)?;
        self.merge_errors(errors, plugin)
    }

    pub(super) fn find_incident_on_routes(
        &self,
        group: &'a GroupName,
        harm: &RouteHarm<'a>,
    ) -> Option<Incident<'a>> {
        // Uncaught errors name their plugin, which says more than a route.
        if let Some(incident) = self.find_errors_behind(group, &harm.turn.harm.code()) {
            return Some(incident);
        }
        let node = *harm.nodes.first()?;
        Some(Incident {
            node,
            plugin: None,
            releases: BTreeSet::new(),
            // The answers turned worse at some time in the range `began`; take the latest.
            began_at: *harm.turn.began.end(),
            latest_at: harm.turn.latest_at,
            is_recurring: false,
            config_delay_ms: NodeTraffic::of(self.fleet, node)?.report.config_delay_ms,
            clue: RouteClue::Blames(part_key(harm.group, harm.part)),
        })
    }

    /// Finds the plugin with the most errors, if they explain a rise of 5xx. They do if the plugin
    /// is in Go and its server exits, or if uncaught errors make up at least half of the 5xx.
    fn find_plugin_behind(&self, code: &Code, errors: &[ErrorSeries<'a>]) -> Option<&'a str> {
        if *code != Code::ERRORS_ROSE {
            return None;
        }
        let most_frequent = errors.iter().max_by_key(|series| series.error.count)?.error;
        let recent: Counts = errors
            .iter()
            .filter_map(|series| NodeTraffic::of(self.fleet, series.node))
            .map(|traffic| traffic.history.last(RECENT_TRAFFIC_MS))
            .sum();
        // `recent` may have the 5xx from before an agent's start, but lack their uncaught errors.
        // So also use each error's own count, unless that includes an earlier series of the error.
        let reported_errors: u64 = errors
            .iter()
            .filter(|series| series.error.earlier.is_none())
            .map(|series| series.error.count)
            .sum();
        let uncaught_errors = recent.lua_errors.max(reported_errors);
        let explains_half = uncaught_errors >= recent.server_errors.div_ceil(2);
        (most_frequent.is_exit || explains_half).then_some(most_frequent.plugin.as_str())
    }

    fn merge_errors(&self, mut errors: Vec<ErrorSeries<'a>>, plugin: &str) -> Option<Incident<'a>> {
        errors.retain(|series| series.error.plugin == plugin);
        // Prefer nodes whose Kong runs. A lost node's last report may be about an earlier incident.
        let first = errors.iter().min_by_key(|series| {
            let is_stale = !self.fleet.is_kong_running(series.node, self.now);
            (is_stale, series.first_at)
        })?;
        let error = first.error;
        let pause_ms = match (error.earlier, error.ongoing) {
            (Some(former_series_end), Some((series_start, _latest))) => {
                Some(series_start.since(former_series_end))
            }
            _ => None,
        };
        Some(Incident {
            node: first.node,
            plugin: Some(error.plugin.as_str()),
            releases: errors
                .iter()
                .filter_map(|series| series.error.release)
                .collect(),
            began_at: first.first_at,
            latest_at: errors.iter().map(|series| series.latest_at).max()?,
            is_recurring: pause_ms.is_some_and(|pause_ms| pause_ms < RECURRENCE_MS),
            config_delay_ms: first.config_delay_ms,
            // Errors after the answer, or in a timer, leave all routes without 5xx.
            clue: match later::routes::find_report(self.fleet, first.node) {
                Some(report) if has_failing_route(report) => RouteClue::Spares(&report.spared),
                _ => RouteClue::None,
            },
        })
    }

    /// Describes the harm with this code by the node on which it began first.
    fn merge_harm(&self, group: &'a GroupName, code: &Code) -> Option<Incident<'a>> {
        let onsets = self.state.nodes_of(group).filter_map(|(node, _)| {
            let harms = later::find_harm(self.state, self.fleet, node, self.now);
            let harm = harms.iter().find(|harm| harm.failure.code == *code)?;
            Some((harm.began_at, node))
        });
        let (began_at, node) = onsets.min()?;
        let traffic = NodeTraffic::of(self.fleet, node)?;
        Some(Incident {
            node,
            plugin: None,
            releases: BTreeSet::new(),
            began_at,
            latest_at: traffic.history.until,
            is_recurring: false,
            config_delay_ms: traffic.report.config_delay_ms,
            clue: match later::routes::find_report(self.fleet, node) {
                // Only 5xx stay on their routes. Crashes and blocked workers spread to others.
                Some(report) if *code == Code::ERRORS_ROSE => RouteClue::Spares(&report.spared),
                _ => RouteClue::None,
            },
        })
    }
}

fn has_failing_route(report: &LaterReport) -> bool {
    let mut suspected = report.trails.values().filter(|trail| trail.is_suspected());
    suspected.any(|trail| {
        trail
            .series
            .spans
            .last()
            .is_some_and(|span| span.counts.own_errors() > 0)
    })
}
