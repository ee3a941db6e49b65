//! Finds *breakdowns*: a changed plugin throws for every request of a route, after the change has
//! passed its watch or while it is paused. The leader undoes such a change.
//!
//! Any client can send requests that make a plugin throw, and must not revert a fix that way. So a
//! route that still has successes, at their usual intervals, has no breakdown.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::{GroupName, NodeId};
use kctl_protocol::routes::{RouteCounts, RouteKey, Span, SpanSeries};
use kctl_protocol::time::Timestamp;
use kctl_state::state::changes::effects::{self, ChangePart, PartEffect};
use kctl_state::state::changes::progress;
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::{OperationKind, Phase, TrafficCheck};

use super::routes;
use crate::fleet::Fleet;
use crate::route_watches::{part_key, recent};
use crate::traffic::lua_errors::is_new_in_release;
use crate::traffic::node_traffic::NodeTraffic;
use crate::traffic::ongoing::{self, ErrorSeries, find_served_at};
use crate::traffic::release;

/// Fewer errors may be one client's retries.
const MIN_ERRORS: u64 = 5;
/// A shorter failure may be a hiccup of something that the plugin calls.
const MIN_DURATION_MS: u64 = 10_000;
/// If the route had successes with the change, it must lack them for this many of their intervals.
const MISSED_SUCCESSES: u64 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breakdown {
    pub group: GroupName,
    pub change: u32,
    pub plugin: String,
    /// For the history. It quotes no message of the plugin, which may have secrets.
    pub reason: String,
}

/// Each node's answers on one route, and the route's name.
type RouteAnswers<'a> = (String, Vec<(NodeTraffic<'a>, &'a SpanSeries)>);

/// At most one for each plugin of a group.
pub fn list(state: &ClusterState, fleet: &Fleet, now: Timestamp) -> Vec<Breakdown> {
    let mut breakdowns = Vec::new();
    for (name, group) in &state.groups {
        let nodes = NodeTraffic::of_serving_nodes(state, fleet, name).into_iter();
        let errors = nodes.flat_map(|traffic| ongoing::list(state, fleet, traffic.node, now));
        let mut by_plugin = BTreeMap::<&str, Vec<_>>::new();
        for series in errors {
            by_plugin
                .entry(&series.error.plugin)
                .or_default()
                .push(series);
        }
        let search = Search {
            state,
            fleet,
            now,
            name,
            group,
        };
        let plugins = by_plugin.into_iter();
        breakdowns.extend(plugins.filter_map(|(plugin, errors)| search.find(plugin, &errors)));
    }
    breakdowns
}

struct Search<'a> {
    state: &'a ClusterState,
    fleet: &'a Fleet,
    now: Timestamp,
    name: &'a GroupName,
    group: &'a Group,
}

impl<'a> Search<'a> {
    fn find(&self, plugin: &str, errors: &[ErrorSeries<'a>]) -> Option<Breakdown> {
        let mut all = effects::list(self.state, self.group, &self.group.changes);
        all.retain(|effect| effect.plugin == plugin);
        for suspect in effects::list_lasting(&all) {
            if suspect.is_undo() || !errors.iter().any(|series| self.may_undo(&suspect, series)) {
                return None;
            }
            let breakdown = self.test(suspect, all.first()?.part, errors);
            // Values on other routes say nothing about the change before them.
            if breakdown.is_some() || matches!(suspect.part, ChangePart::Release(_)) {
                return breakdown;
            }
        }
        None
    }

    /// The breakdown on one of the suspect's routes. `newest` is the last part of its plugin.
    fn test(
        &self,
        suspect: PartEffect<'a>,
        newest: ChangePart<'a>,
        errors: &[ErrorSeries<'a>],
    ) -> Option<Breakdown> {
        let plugin = suspect.plugin;
        let errors = Vec::from_iter(
            errors
                .iter()
                .filter(|series| self.is_due_to(suspect.part, series)),
        );
        let worst = errors.iter().max_by_key(|series| series.error.count)?;

        // The plugin's newest part may be an undo, whose effect has yet to show.
        let served_at = match newest {
            ChangePart::Configs(revision) => find_served_at(revision, worst.config_delay_ms)?,
            ChangePart::Release(operation) if operation.phase == Phase::Paused => {
                operation.last_progress_at()
            }
            ChangePart::Release(operation) => operation.finished_at?,
        };
        let served_at = served_at.max(self.find_end_of_later_changes(&suspect, worst)?);
        let thrown: u64 = errors.iter().map(|series| series.error.count).sum();
        let mut routes = self.list_routes(suspect.part, worst.node).into_iter();
        let (route, _) = routes.find(|(_, by_node)| {
            let failures = count_final_failures(&collect_spans(by_node, served_at), served_at);
            failures.is_some_and(|failures| thrown >= failures.div_ceil(2))
        })?;
        let error = worst.error;
        Some(Breakdown {
            group: self.name.clone(),
            change: suspect.change.number,
            plugin: plugin.to_owned(),
            reason: format!(
                "{plugin} threw an error for every request of {route} ({}:{})",
                error.file, error.line
            ),
        })
    }

    /// When the plugin's later changes ceased to act; `None` while one runs. They may have failed,
    /// and the errors until then are theirs.
    fn find_end_of_later_changes(
        &self,
        suspect: &PartEffect<'_>,
        errors: &ErrorSeries<'_>,
    ) -> Option<Timestamp> {
        let Self { state, group, .. } = *self;
        let later = group.changes.iter().filter(|change| {
            change.number > suspect.change.number && change.list_plugins().contains(suspect.plugin)
        });
        let mut end = Timestamp::default();
        for change in later {
            if progress::is_running(state, group, change) {
                return None;
            }
            for step in &change.steps {
                let served_at = progress::revision_of(group, step)
                    .and_then(|revision| find_served_at(revision, errors.config_delay_ms));
                let ends = progress::operations_of(state, step).flat_map(|own| own.finished_at);
                end = ends.chain(served_at).fold(end, Timestamp::max);
            }
        }
        Some(end)
    }

    fn is_due_to(&self, part: ChangePart<'_>, series: &ErrorSeries<'_>) -> bool {
        let is_own = match part {
            ChangePart::Release(operation) => {
                series.error.release == Some(operation.release)
                    && is_new_in_release(self.state, self.fleet, operation, series.error)
            }
            ChangePart::Configs(_) => true,
        };
        is_own && series.first_at >= part.began_at()
    }

    /// Whether the command lets kctl take the part back, and no watch of its own would do that.
    fn may_undo(&self, suspect: &PartEffect<'_>, errors: &ErrorSeries<'_>) -> bool {
        let is_checked = match suspect.part {
            ChangePart::Release(operation) if operation.phase == Phase::Paused => {
                return operation.kind != OperationKind::Remove
                    && operation.policy.rolls_back_harm();
            }
            ChangePart::Release(operation) => operation.policy.rolls_back_harm(),
            ChangePart::Configs(revision) => revision.check() == TrafficCheck::Enforce,
        };
        if !is_checked || progress::is_running(self.state, self.group, suspect.change) {
            return false;
        }
        let none_extended = BTreeSet::new();
        let parts = recent::list_parts(
            self.state,
            self.fleet,
            errors.node,
            &none_extended,
            self.now,
        );
        parts
            .iter()
            .any(|recent| recent.group == self.name && recent.part.is(suspect.part))
    }

    /// The part's routes, with the answers of the nodes that have it. `node` is one of them.
    fn list_routes(&self, part: ChangePart<'a>, node: &NodeId) -> Vec<RouteAnswers<'a>> {
        let key = part_key(self.name, part);
        let mut routes = BTreeMap::<RouteKey, RouteAnswers<'a>>::new();
        if let ChangePart::Release(operation) = part
            && operation.phase == Phase::Paused
        {
            for changed in release::list_changed_nodes(self.fleet, operation) {
                let watched = changed.traffic.routes(&key).into_iter();
                for (route, own) in watched.flat_map(|watched| &watched.listed) {
                    let name = format!("route {}", own.label.name);
                    let (_, by_node) = routes.entry(*route).or_insert((name, Vec::new()));
                    by_node.push((changed.traffic, &own.series));
                }
            }
            return routes.into_values().collect();
        }
        let Some(record) = self.state.nodes.get(node) else {
            return Vec::new();
        };
        let reports = routes::list_reports(self.state, self.fleet, &record.group, self.now);
        let suspected = routes::list_suspected_routes(&reports).into_iter();
        let own = suspected.filter_map(|by_node| {
            let (_, trail) = by_node
                .iter()
                .find(|(_, trail)| trail.watches.contains(&key))?;
            let series = by_node
                .iter()
                .map(|(traffic, trail)| (*traffic, &trail.series));
            Some((trail.name.clone(), series.collect()))
        });
        own.collect()
    }
}

/// The answers after `from`, on the leader's clock.
fn collect_spans(by_node: &[(NodeTraffic<'_>, &SpanSeries)], from: Timestamp) -> Vec<Span> {
    let mut spans = Vec::new();
    for (traffic, series) in by_node {
        spans.extend(series.spans.iter().map(|span| Span {
            first: traffic.uncapped_leader_time(span.first),
            last: traffic.uncapped_leader_time(span.last),
            counts: span.counts,
        }));
    }
    spans.retain(|span| span.last > from);
    spans
}

/// Counts Kong's own 5xx since the last success, if they show that the route has lost its successes.
fn count_final_failures(spans: &[Span], from: Timestamp) -> Option<u64> {
    let with_success = spans.iter().filter(|span| span.counts.successes > 0);
    let last_success_at = with_success
        .clone()
        .map(|span| span.last)
        .max()
        .unwrap_or(from);
    let successes: u64 = with_success
        .map(|span| u64::from(span.counts.successes))
        .sum();
    let interval_ms = last_success_at
        .since(from)
        .checked_div(successes)
        .unwrap_or(0);

    let later = spans.iter().filter(|span| span.last > last_success_at);
    let counts: RouteCounts = later.clone().map(|span| span.counts).sum();
    let failing = later.filter(|span| span.counts.own_errors() > 0);
    let began_at = failing
        .clone()
        .map(|span| span.first)
        .min()?
        .max(last_success_at);
    let duration_ms = failing.map(|span| span.last).max()?.since(began_at);
    let failures = u64::from(counts.own_errors());
    let is_breakdown = failures >= MIN_ERRORS.max(counts.answers().div_ceil(2))
        && duration_ms >= MIN_DURATION_MS.max(MISSED_SUCCESSES * interval_ms);
    is_breakdown.then_some(failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a minute is a breakdown in which second `n` has answers with `statuses(n)`.
    fn is_breakdown(statuses: impl Fn(u64) -> &'static [u16]) -> bool {
        let spans = (1..=60).flat_map(|second| {
            statuses(second).iter().map(move |status| Span {
                first: Timestamp(second * 1_000),
                last: Timestamp(second * 1_000),
                counts: RouteCounts::of(1, *status, None),
            })
        });
        count_final_failures(&Vec::from_iter(spans), Timestamp(0)).is_some()
    }

    #[test]
    fn only_a_route_that_has_lost_its_successes_has_a_breakdown() {
        assert!(is_breakdown(|_| &[500]));
        assert!(is_breakdown(|second| if second < 40 {
            &[200]
        } else {
            &[500, 500, 401]
        }));

        assert!(
            !is_breakdown(|_| &[500, 500, 500, 200]),
            "odd requests beside good ones"
        );
        assert!(!is_breakdown(|second| if second % 20 == 19 {
            &[200]
        } else {
            &[500]
        }));
        assert!(!is_breakdown(|second| if second == 30 {
            &[200]
        } else {
            &[500]
        }));
        assert!(!is_breakdown(|_| &[401, 401, 500]), "mostly denials");
        assert!(
            !is_breakdown(|second| if second < 55 { &[200] } else { &[500] }),
            "a hiccup"
        );
    }
}
